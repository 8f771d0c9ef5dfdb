"""Which restore tests clear a failure, and which backups they protect."""

import asyncio

import pytest

from flota.admin.recovery.catalog import Catalog, Found
from flota.admin.recovery.evidence import failed_tests
from flota.admin.recovery.inventory import State
from flota.manager.volumes.backups import verification
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.v1.backups_pb2 import (
    BackupLocation,
    BackUpResponse,
    BackupSnapshot,
    BackupStatus,
    RemoveBackupsRequest,
    RestoreVolumeRequest,
    VerifyRequest,
)
from flota.v1.objects_pb2 import RestoreTest
from flota.v1.recovery_pb2 import Recovery
from tests.unit.manager.control.cluster import as_served
from tests.unit.manager.volumes.backups.swarm import Restores, in_virtual_time


def after(tests):
    """Each test is "BACKUP passes|fails [COMMAND]". Commands of `--command` begin with two dashes."""
    status = BackupStatus()
    for backup, verb, *commands in map(str.split, tests.split(",")):
        error, is_custom = "bad" * (verb == "fails"), any(one.startswith("--") for one in commands)
        result = verification.result_of(backup, [one.lstrip("-") for one in commands], is_custom, error)
        verification.record(status, result, RestoreTest(error=error), 1.0)
    return status


@pytest.mark.parametrize(
    ("tests", "is_failed"),
    [
        ("a fails, a passes --true", False),
        ("a fails count, a passes --count", False),
        ("a fails count, a passes corrected", False),
        ("a fails count, b passes", False),
        ("a fails --typo, b passes --count", False),
        ("a fails count, a passes", True),
        ("a fails count, b passes --true", True),
        ("a fails --count, a passes --true", True),
        ("a fails --count, b passes", True),
        ("a fails --count, a fails, a passes", True),
        ("a fails --count" + ", b passes" * 50, True),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_weaker_test_does_not_clear_a_failure(tests, is_failed):
    assert bool(after(tests).restore_test.error) == is_failed


def test_the_last_backup_that_passed_stays_protected():
    status = after("a passes count, b passes count, c passes --true" + "".join(f",{n} fails count" for n in range(99)))
    assert verification.protected(status) == {"b", "c"}
    assert len(status.test_results) < 30
    assert verification.protected(after("a passes, b passes, b fails --count")) == {"a"}


@in_virtual_time
async def test_a_result_belongs_to_its_backup_and_reaches_the_retention(swarm):
    nodes, request = Restores(swarm), VerifyRequest(location={"volume": "data"})

    async def retention():
        await swarm.back_up()
        return swarm.asked[-1][2].plan.keep_last, swarm.asked[-1][2].protected_ids

    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,schedule=@daily,keep-last=1,verify-command=count")
    running = asyncio.create_task(swarm.calls.VerifyBackup(request, None))
    await asyncio.sleep(1)
    assert await retention() == (1, ["newest"])
    await running
    nodes.snapshots.append({"id": "corrupt"})
    nodes.last.outcome.error = "no rows"
    with pytest.raises(FailedPrecondition, match="no rows"):
        await swarm.calls.VerifyBackup(request, None)
    assert await retention() == (1, ["newest"])
    nodes.last.outcome.error, request.command = "", "true"
    assert "still count as failed" in (await swarm.calls.VerifyBackup(request, None)).test.warning
    listed = (await swarm.calls.ListBackups(BackupLocation(volume="data"), None)).snapshots
    states = [BackupSnapshot.TestState.Name(one.test_state).removeprefix("TEST_STATE_") for one in listed]
    assert (states, await swarm.problems()) == (["UNTESTED", "PASSED", "FAILED"], ["backup-restore-failed"])
    state = State.parse(b"".join(swarm.store.snapshot()()))
    recovery = Recovery(volumes=[{"volume": {"name": "data"}, "snapshot_id": one.id} for one in listed])
    [warning] = failed_tests(state, recovery, Catalog({"data": [Found("nas", one) for one in listed]}))
    assert warning.startswith("backup corrupt ")


@pytest.mark.parametrize("is_custom", [True, False])
def test_only_the_plans_test_clears_a_failure_of_release_0_3_0_and_counts_for_its_schedule(is_custom):
    status = BackupStatus(restore_test={"error": "bad", "schedule": "@daily"})
    verification.record(status, verification.result_of("a", ["count"], is_custom, ""), RestoreTest(), 1.0)
    assert (bool(status.restore_test.error), status.restore_test.HasField("due_at")) == (is_custom, not is_custom)


def test_a_failed_test_clears_no_other_failure():
    """The mistyped command is forgiven by the last test. The failure of the plan's command is not."""
    assert after("a fails count, a fails --typo --count, b passes --true").restore_test.error


@in_virtual_time
async def test_only_an_admin_reads_the_password_in_a_backups_volume_options(swarm):
    options = {"o": "secret=hunter2"}
    nodes = Restores(swarm)
    nodes.snapshots = [{"id": "1", "labels": {STACK: "shop"}, "options": options}]
    swarm._outcome = lambda request: BackUpResponse(snapshot=nodes.snapshots[0])
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,schedule=@daily,verify-command=count")
    location = BackupLocation(volume="data")
    as_served(swarm.calls)
    for shown in ("hunter2", "(hidden)"):
        snapshots = [
            (await swarm.back_up()).snapshot,
            (await swarm.calls.VerifyBackup(VerifyRequest(location=location), None)).snapshot,
            (await swarm.calls.ListBackups(location, None)).snapshots[0],
            (await swarm.calls.ListBackupStatuses(None, None)).statuses[0].last,
        ]
        assert [snapshot.options["o"] for snapshot in snapshots] == [f"secret={shown}"] * 4
        assert swarm.status.last.options == options
        await swarm.become_operator("shop")


@in_virtual_time
async def test_an_unreadable_backup_stops_a_restore_and_is_a_problem_until_it_is_removed(swarm):
    nodes, location = Restores(swarm), {"volume": "data"}
    await swarm.holder("w1", "data")
    await swarm.create()
    await swarm.back_up()
    nodes.unreadable = [{"id": "torn", "cause": "invalid data"}]
    with pytest.raises(FailedPrecondition, match=r"backup torn cannot be read .* --backup newest"):
        await swarm.calls.RestoreVolume(RestoreVolumeRequest(location=location, name="copy"), None)
    assert await swarm.problems() == ["backup-unreadable"]
    assert (await swarm.calls.restore_on_node(BackupLocation(**location), "older", "copy")).id == "older"
    await swarm.calls.RemoveBackups(RemoveBackupsRequest(location=location, ids=["torn"]), None)
    assert await swarm.problems() == []
