"""The leader's part of backups, on virtual time. The nodes' part is in tests/cluster/backups."""

import asyncio
import copy

import pytest

from flota.base.background import cancel
from flota.integrations.restic.upkeep import CHECK_FAILED
from flota.manager.homes.placement.homes import bindings
from flota.manager.operations.swarm.backup_targets import find_target
from flota.manager.volumes.backups import loop, statuses
from flota.manager.volumes.backups.finder import Finder
from flota.manager.volumes.backups.series import planned
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unavailable
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.backup_status import state
from flota.specs.volumes.backup_syntax import parse_backup
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import (
    BackUpRequest,
    RemoveBackupsRequest,
    RemoveBackupTargetRequest,
    RestoreVolumeRequest,
    RunTestMessage,
    SetBackupTargetRequest,
    VerifyRequest,
)
from flota.v1.control_pb2 import RemoveSecretRequest
from flota.v1.objects_pb2 import Task, VolumeHome, VolumeMove
from flota.v1.types_pb2 import NodeState, TaskState, Volume
from tests.unit.manager.volumes.backups.swarm import HOUR, BackupSwarm, Restores, in_virtual_time


@pytest.fixture(autouse=True)
def _rare_polls(monkeypatch):
    """These tests span hours. A backup starts on time at any poll interval."""
    monkeypatch.setattr(loop, "_POLL_INTERVAL", 240.0)


@in_virtual_time
async def test_backups_follow_their_schedule_and_missed_runs_cause_one_catch_up(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create()
    async with swarm.leading():
        await asyncio.sleep(2.5 * HOUR)
    assert [round(at) % HOUR for at, _, _ in swarm.asked] == [0, 0]
    assert [request.check for _, _, request in swarm.asked] == [True, False]
    await asyncio.sleep(5 * HOUR)
    async with swarm.leading():
        await asyncio.sleep(600)
    assert len(swarm.asked) == 3
    assert state(swarm.status) == "ok"


@in_virtual_time
async def test_a_failed_backup_is_retried_with_backoff(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create()
    swarm.answers = False
    async with swarm.leading():
        await asyncio.sleep(HOUR + 500)
        assert [round(at / 60) % 60 for at, _, _ in swarm.asked] == [0, 1, 3, 7]
        assert (swarm.status.error, swarm.status.overdue) == ("node w1 is down", False)
        await asyncio.sleep(HOUR)
        assert swarm.status.overdue
        swarm.answers = True
        await asyncio.sleep(HOUR)
    assert state(swarm.status) == "ok"


@in_virtual_time
async def test_a_hanging_backup_becomes_overdue_and_is_not_started_twice(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create()
    swarm.takes = 10 * HOUR
    async with swarm.leading():
        await asyncio.sleep(2.1 * HOUR)
    assert (state(swarm.status), len(swarm.asked)) == ("overdue", 1)


@in_virtual_time
async def test_each_slot_and_each_directory_of_several_replicas_is_backed_up(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "part-1", "logs")
    await swarm.holder("w2", "part-2", "logs")
    await swarm.create("part-{{.Task.Slot}}", replicas=3)
    await swarm.create("logs", replicas=2, stack="web")
    hosts = {node.id: node.description.hostname for node in swarm.store.nodes}
    series = sorted((one.volume, hosts[one.node_id]) for one in planned(swarm.store).values())
    assert series == [("logs", "w1"), ("logs", "w2"), ("part-1", "w1"), ("part-2", "w2")]
    with pytest.raises(FailedPrecondition, match="is on w1, w2: say which with --node"):
        await swarm.calls.BackUp(BackUpRequest(location={"volume": "logs"}), None)
    with pytest.raises(InvalidArgument, match="volume"):
        await swarm.calls.BackUp(BackUpRequest(location={"volume": "a/b"}), None)


@in_virtual_time
async def test_slots_of_a_global_service_and_slots_that_have_failed_are_backed_up(swarm: BackupSwarm) -> None:
    await swarm.add_node("w0")
    node = copy.deepcopy(swarm.node("w0"))
    names = [f"part-{slot}" for slot in (1, 2, node.id)]
    node.description.volumes.extend(Volume(name=name) for name in names)
    await swarm.put(node)
    await swarm.create("part-{{.Task.Slot}}", replicas=2)
    [service] = map(copy.deepcopy, swarm.store.services)
    for slot, desired in ((1, TaskState.TASK_STATE_RUNNING), (2, TaskState.TASK_STATE_SHUTDOWN)):
        task = Task(id=f"t{slot}", service_id=service.id, slot=slot, node_id=node.id, desired_state=desired)
        await swarm.store.update(lambda tx, task=task: tx.create(task))
    assert [one.volume for one in planned(swarm.store).values()] == names[:2]
    getattr(service.spec, "global").SetInParent()
    await swarm.put(service)
    assert [one.volume for one in planned(swarm.store).values()] == names[2:]


@in_virtual_time
async def test_a_plan_needs_its_target(swarm: BackupSwarm) -> None:
    with pytest.raises(NotFound, match="backup target elsewhere"):
        await swarm.create(plan="to=elsewhere")
    await swarm.create()
    with pytest.raises(FailedPrecondition, match="in use by service shop_db"):
        await swarm.calls.RemoveBackupTarget(RemoveBackupTargetRequest(name="nas"), None)


@in_virtual_time
async def test_an_operator_backs_up_only_planned_volumes_of_their_stack(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "shop_data", "web_data", "loose")
    await swarm.create("web_data", stack="web")
    await swarm.become_operator("shop")
    with pytest.raises(PermissionDenied, match="a backup target's secret password"):
        await swarm.create("shop_data", secret="password")
    await swarm.create("shop_data")
    await swarm.calls.BackUp(BackUpRequest(location={"volume": "shop_data"}), None)
    for volume, options in (("web_data", {}), ("loose", {}), ("", {}), ("shop_data", {"before": "id"})):
        with pytest.raises(PermissionDenied):
            await swarm.calls.BackUp(BackUpRequest(location={"volume": volume}, options=options), None)
    assert len(swarm.asked) == 1


@in_virtual_time
async def test_a_restore_does_not_replace_the_copy_of_a_lost_volume(swarm: BackupSwarm) -> None:
    await swarm.holder("w2", "data.copy")
    await swarm.store.update(lambda tx: tx.create(VolumeHome(id="h", name="data", node_id="removed", epoch=1)))
    with pytest.raises(AlreadyExists, match="flota volume promote data"):
        await swarm.calls.RestoreVolume(RestoreVolumeRequest(location={"volume": "data"}, name="data"), None)
    assert not swarm.asked


@in_virtual_time
async def test_a_backup_waits_for_a_move_that_has_stopped_the_tasks(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.holder("w2")
    home = VolumeHome(id="h", name="data", node_id=swarm.node("w1").id, move={"phase": VolumeMove.PHASE_STOPPING})
    await swarm.store.update(lambda tx: tx.create(home))
    backup = asyncio.create_task(swarm.calls.BackUp(BackUpRequest(location={"volume": "data"}), None))
    await asyncio.sleep(5)
    home = copy.deepcopy(swarm.store.volume_homes.get("h"))
    home.node_id, home.move.phase = swarm.node("w2").id, VolumeMove.PHASE_DONE
    await swarm.put(home)
    await backup
    assert [node_id for _, node_id, _ in swarm.asked] == [home.node_id]


@in_virtual_time
async def test_a_restore_does_not_replace_a_volume_on_any_node(swarm: BackupSwarm) -> None:
    await swarm.holder("w2", "data")
    with pytest.raises(AlreadyExists, match="volume data exists on w2"):
        await swarm.calls.RestoreVolume(RestoreVolumeRequest(location={"volume": "data"}, name="data"), None)
    assert not swarm.asked


@in_virtual_time
async def test_an_empty_id_does_not_remove_the_newest_backup(swarm: BackupSwarm) -> None:
    with pytest.raises(InvalidArgument, match="no backup is named"):
        await swarm.calls.RemoveBackups(RemoveBackupsRequest(location={"volume": "data"}, ids=[""]), None)


@in_virtual_time
async def test_the_password_of_a_target_cannot_be_removed(swarm: BackupSwarm) -> None:
    with pytest.raises(FailedPrecondition, match="in use by backup target nas"):
        await swarm.control.RemoveSecret(RemoveSecretRequest(secret_id="password"), None)


@in_virtual_time
async def test_a_backup_request_lists_the_repositories_expected_at_the_target(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data", "logs")
    await swarm.holder("w2", "elsewhere")
    for volume in ("data", "data", "logs", "elsewhere"):
        await swarm.back_up(volume)
    await swarm.back_up(new_repository=True)
    target = copy.deepcopy(swarm.store.backup_targets.by_name("nas"))
    target.url = "/other"
    await swarm.calls.SetBackupTarget(SetBackupTargetRequest(target=target), None)
    await swarm.back_up()
    known = {"data": "id of data"}
    assert [dict(request.expected.ids) for _, _, request in swarm.asked] == [{}, known, known, {}, {}, {}]


@in_virtual_time
async def test_a_damaged_repository_is_a_problem_until_a_full_check_passes(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,schedule=@hourly,keep-last=2")
    swarm.is_damaged = True
    async with swarm.leading():
        await asyncio.sleep(3.5 * HOUR)
    assert [(one.check, one.plan.keep_last) for _, _, one in swarm.asked] == [(True, 2), (False, 0), (False, 0)]
    assert CHECK_FAILED in (await swarm.back_up()).error
    assert (state(swarm.status), await swarm.problems()) == ("failed", ["backup-damaged"])
    swarm.is_damaged = False
    assert not (await swarm.back_up()).error
    assert (state(swarm.status), await swarm.problems()) == ("ok", [])


@in_virtual_time
async def test_backups_that_have_shrunk_are_a_problem_until_a_user_accepts_the_size(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create()
    async with swarm.leading():
        await asyncio.sleep(1.5 * HOUR)
        swarm.size = 1 << 20
        await asyncio.sleep(2 * HOUR)
    assert await swarm.problems() == ["backup-shrunk"]
    assert "but an earlier one had 1GiB" in (await swarm.back_up()).warning
    assert await swarm.problems() == ["backup-warning"]
    assert not (await swarm.back_up()).warning
    assert [request.size_baseline.size_bytes for _, _, request in swarm.asked] == [0, *[1 << 30] * 3, 1 << 20]


@in_virtual_time
async def test_the_volumes_of_each_slot_are_one_set_if_their_schedules_agree(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data-1", "data-2", "log-1", "log-2")
    await swarm.create("data-{{.Task.Slot}}", "to=nas,path=/data,schedule=@hourly", replicas=2)
    [service] = map(copy.deepcopy, swarm.store.services)
    service.spec.task.container.mounts.append(parse_mount("source=log-{{.Task.Slot}},target=/log"))
    service.spec.backups.append(parse_backup("to=nas,path=/log,schedule=@hourly"))
    await swarm.put(service)
    for name in ("data-1", "data-2", "log-1", "log-2"):
        home = VolumeHome(id=name, name=name, node_id=swarm.node("w1").id, writers=["shop_db"])
        await swarm.store.update(lambda tx, home=home: tx.create(home))
    async with swarm.leading():
        await asyncio.sleep(1.5 * HOUR)
    sets = [sorted(one.repository.volume for one in (request, *request.others)) for _, _, request in swarm.asked]
    assert sorted(sets) == [["data-1", "log-1"], ["data-2", "log-2"]]
    assert [state(status) for status in swarm.store.backup_statuses] == ["ok"] * 4
    assert await swarm.problems() == []
    target = {"name": "usb", "url": "/usb", "password_secret": "password"}
    await swarm.calls.SetBackupTarget(SetBackupTargetRequest(target=target), None)
    await swarm.calls.BackUp(BackUpRequest(location={"volume": "data-2", "target": "usb"}), None)
    assert [(one.repository.url, one.repository.volume) for one in swarm.asked[-1][2].others] == [("/usb", "log-2")]
    service = copy.deepcopy(swarm.store.services.get(service.id))
    service.spec.backups[1].schedule = "@daily"
    await swarm.put(service)
    assert not (await swarm.back_up("data-1")).others
    assert await swarm.problems() == ["backup-volumes-apart"]


@in_virtual_time
async def test_a_backup_request_lists_down_nodes_whose_locks_may_be_stale(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.add_node("w2", state=NodeState.NODE_STATE_DOWN)
    await swarm.back_up()
    assert swarm.asked[0][2].lost_hosts == ["w2"]


@in_virtual_time
async def test_a_failed_restore_test_is_a_problem_until_one_passes(swarm: BackupSwarm) -> None:
    nodes = Restores(swarm)
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,schedule=@hourly,verify=30 */2 * * *,verify-command=check")
    nodes.last.outcome.error = "the command ended with status 1"
    async with nodes.leading():
        await asyncio.sleep(3 * HOUR + 300)
        [(hostname, request)] = nodes.tests[-1:]
        assert (hostname, request.commands, request.backups[0].snapshot.id) == ("w1", ["check"], "newest")
        assert not swarm.status.error
        assert (state(swarm.status), await swarm.problems()) == ("failed", ["backup-restore-failed"])
        nodes.last.outcome.error = ""
        await asyncio.sleep(2 * HOUR)
    assert (state(swarm.status), await swarm.problems()) == ("ok", [])
    assert swarm.status.restore_test.duration.seconds == 7


@in_virtual_time
async def test_a_new_leader_repeats_an_interrupted_restore_test_on_a_node_with_free_space(swarm: BackupSwarm) -> None:
    nodes = Restores(swarm)
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,verify=@hourly")
    await swarm.back_up()
    async with nodes.leading():
        await asyncio.sleep(HOUR + 60)
    assert not swarm.status.restore_test.HasField("passed_at")
    assert await swarm.problems() == []
    nodes.full = {"w1"}
    async with nodes.leading():
        await asyncio.sleep(700)
    assert [hostname for hostname, _ in nodes.tests] == ["w1", "m1"]
    assert swarm.status.restore_test.node == "m1"


@in_virtual_time
async def test_a_restore_test_scheduled_under_a_fast_clock_is_rescheduled(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas,verify=@hourly")
    [series], now = planned(swarm.store).values(), swarm.clock.now()
    ahead = statuses.current(None, series, now + 1000 * HOUR)
    assert now < statuses.current(ahead, series, now).restore_test.due_at.seconds <= now + HOUR


@in_virtual_time
async def test_a_passed_restore_test_does_not_clear_the_damage_that_an_earlier_one_found(swarm: BackupSwarm) -> None:
    nodes, request = Restores(swarm), VerifyRequest(location={"volume": "data"})
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas")
    await swarm.back_up()
    passed, nodes.last = nodes.last, RunTestMessage(outcome={"error": "no pack"}, damage={"data": CHECK_FAILED})
    with pytest.raises(FailedPrecondition, match="no pack"):
        await swarm.calls.VerifyBackup(request, None)
    nodes.last = passed
    await swarm.calls.VerifyBackup(request, None)
    assert await swarm.problems() == ["backup-damaged"]
    await swarm.back_up()
    assert not await swarm.problems()


@in_virtual_time
async def test_no_retention_runs_between_the_choice_of_a_backup_and_its_restore(swarm: BackupSwarm) -> None:
    Restores(swarm)
    await swarm.holder("w1", "data")
    async with Finder(swarm.jobs).holding(swarm.node("w1"), find_target(swarm.store, "nas"), "data", "", True):
        backup = asyncio.create_task(swarm.back_up())
        await asyncio.sleep(60)
        assert not swarm.asked
    await backup


@in_virtual_time
async def test_an_operator_runs_only_the_planned_test_of_its_own_stack(swarm: BackupSwarm) -> None:
    Restores(swarm)
    await swarm.holder("w1", "data", "books")
    await swarm.create(plan="to=nas")
    await swarm.create(source="books,copies=2", plan="to=nas", stack="office")
    home = VolumeHome(id="h", name="books", node_id=swarm.node("w1").id, epoch=1, writers=["office_db"])
    await swarm.store.update(lambda tx: tx.create(home))
    await swarm.become_operator("shop")
    await swarm.calls.VerifyBackup(VerifyRequest(location={"volume": "data"}), None)
    for call, volume, command in (
        (swarm.calls.VerifyBackup, "data", "id"),
        (swarm.calls.VerifyBackup, "books", ""),
        (swarm.calls.VerifyCopy, "books", ""),
    ):
        with pytest.raises(PermissionDenied):
            await call(VerifyRequest(location={"volume": volume}, command=command), None)


@in_virtual_time
async def test_an_interrupted_in_place_restore_blocks_the_task_until_a_new_leader_swaps_the_data(
    swarm: BackupSwarm,
) -> None:
    nodes, request = Restores(swarm), RestoreVolumeRequest(location={"volume": "data"}, name="data", in_place=True)
    await swarm.holder("w1", "data")
    await swarm.create(plan="to=nas")
    [service] = swarm.store.services
    task = Task(service_id=service.id, service_annotations=service.spec.annotations, spec=service.spec.task, slot=1)
    nodes.swap_error = Unavailable("the connection broke")
    async with nodes.leading():
        caller = asyncio.create_task(swarm.calls.RestoreVolume(request, None))
        await asyncio.sleep(60)
        assert not caller.done()
        await cancel(caller)
    assert [one.node_ids for one in bindings(task, swarm.store)] == [()]
    nodes.swap_error, nodes.swaps = None, 0
    again = asyncio.create_task(swarm.calls.RestoreVolume(request, None))
    await asyncio.sleep(1)
    async with nodes.leading():
        assert (await again).kept["data"].startswith("data.replaced-")
    [home] = swarm.store.volume_homes
    assert (nodes.swaps, home.epoch) == (1, 2)
    assert [one.node_ids for one in bindings(task, swarm.store)] == [(swarm.node("w1").id,)]


@in_virtual_time
async def test_a_refused_swap_fails_the_restore_and_releases_the_task(swarm: BackupSwarm) -> None:
    nodes, request = Restores(swarm), RestoreVolumeRequest(location={"volume": "data"}, name="data", in_place=True)
    await swarm.holder("w1", "data")
    nodes.swap_error = FailedPrecondition("volume data is used by abc")
    async with nodes.leading():
        with pytest.raises(FailedPrecondition, match="abandoned: volume data is used by abc"):
            await swarm.calls.RestoreVolume(request, None)
    [home] = swarm.store.volume_homes
    assert (home.restore.active, home.epoch) == (False, 1)


@in_virtual_time
async def test_a_stack_with_operators_cannot_restore_a_previous_owners_backup(swarm: BackupSwarm) -> None:
    nodes, location, created = Restores(swarm), {"volume": "data"}, "2026-01-02T00:00:00+00:00"
    await swarm.holder("w1", "data")
    node = copy.deepcopy(swarm.node("w1"))
    node.description.volumes[0].created_at.FromJsonString(created)
    await swarm.put(node)
    await swarm.create(plan="to=nas,verify-command=cat rows")
    await swarm.become_operator("shop")
    set_caller(Caller(Kind.CALLER_LOCAL))
    for labels, owner in (({STACK: "blog"}, "the stack blog"), ({}, "no stack")):
        nodes.snapshots = [{"id": "a", "origin": "2025-01-02T00:00:00+00:00", "labels": labels}]
        with pytest.raises(FailedPrecondition, match=f"belonged to {owner}.*make a new backup"):
            await swarm.calls.VerifyBackup(VerifyRequest(location=location), None)
        with pytest.raises(FailedPrecondition, match=f"belonged to {owner}.*--backup ID"):
            await swarm.calls.RestoreVolume(RestoreVolumeRequest(location=location, name="data", in_place=True), None)
    assert not nodes.tests
    for allowed in ({"origin": created}, {"labels": {STACK: "shop"}}, {"labels": {SHARED: "shop"}}):
        nodes.snapshots = [{"id": "a", **allowed}]
        await swarm.calls.VerifyBackup(VerifyRequest(location=location), None)
    assert len(nodes.tests) == 3


@in_virtual_time
async def test_a_waiting_service_of_another_stack_gets_no_backup_by_default(swarm: BackupSwarm) -> None:
    Restores(swarm).snapshots = [{"id": "a", "labels": {STACK: "blog"}}]
    await swarm.holder("w1")
    await swarm.create()
    await swarm.become_operator("shop")
    set_caller(Caller(Kind.CALLER_LOCAL))
    with pytest.raises(FailedPrecondition, match="the operators of shop could read it through the service shop_db"):
        await swarm.calls.RestoreVolume(RestoreVolumeRequest(location={"volume": "data"}, name="data"), None)


@in_virtual_time
async def test_a_new_target_does_not_replace_one_of_the_same_name(swarm: BackupSwarm) -> None:
    target = {"name": "nas", "url": "/usb", "password_secret": "password"}
    with pytest.raises(AlreadyExists, match="backup target nas exists"):
        await swarm.calls.SetBackupTarget(SetBackupTargetRequest(target=target), None)


@in_virtual_time
async def test_a_service_counts_as_backed_up_only_while_its_backup_runs(swarm: BackupSwarm) -> None:
    await swarm.holder("w1", "data")
    await swarm.create()
    service, swarm.takes = swarm.store.services.by_name("shop_db"), 60.0
    backup = asyncio.create_task(swarm.back_up())
    await asyncio.sleep(30)
    assert (swarm.jobs.is_backing_up(service.id), swarm.jobs.is_backing_up("another")) == (True, False)
    await backup
    assert not swarm.jobs.is_backing_up(service.id)
    swarm.answers = False
    with pytest.raises(Unavailable):
        await swarm.back_up()
    assert not swarm.jobs.is_backing_up(service.id)
