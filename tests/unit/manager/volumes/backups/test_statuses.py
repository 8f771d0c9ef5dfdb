"""Which backups are planned, when they are due, and what their outcomes change."""

from functools import partial

import pytest

from flota.integrations.restic.upkeep import CHECK_FAILED
from flota.manager.volumes.backups import statuses, swarm_history
from flota.manager.volumes.backups.series import Series, on_request, planned, running_task, same_set
from flota.manager.volumes.backups.state_digest import StateDigest
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot, BackupStatus, BackupTarget
from flota.v1.objects_pb2 import RestoreTest, Task
from flota.v1.specs_pb2 import BackupPlan
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.volumes.objects import (
    COMPLETE,
    DB,
    DOWN,
    NFS,
    NO_HOME,
    NO_NODE_A,
    NOW,
    REMOVE,
    SHUTDOWN,
    STARTING,
    cases,
    changed,
    cluster,
    copy_on,
    ended,
    home,
    node,
    put,
    refusal,
    service,
    store_with,
    task,
    volume,
)

HOUR, DAY = 3600, 86400
NAS, USB = (BackupTarget(id=name, name=name, url=f"/{name}") for name in ("nas", "usb"))
backed_up = partial(service, "db", spec__backups=[{"to": "nas", "before": "dump", "pause": {"seconds": 9}}])
ON_B, PER_SLOT = node("b", "data"), backed_up("v{{.Task.Slot}}", replicas=2)
SHARES = node("a", volume(options=NFS), state=DOWN), node("b", volume(options=NFS))
UNWRITTEN = volume(is_empty=True, generation=0)


def name_of(series):
    return f"{series.volume}@{series.node_id}{'*' * series.per_node}"


@cases(
    home=("data@a", ON_B, ended("b")),
    last_task=("data@b", NO_HOME, ended("b")),
    not_created=("", NO_HOME, node("a")),
    home_removed=("data@a", NO_NODE_A),
    created_by_reader=("", node("a", UNWRITTEN)),
    empty_with_task=("data@a", node("a", UNWRITTEN), task()),
    emptied=("data@a", node("a", volume(is_empty=True))),
    requested=("data@a", node("a", changed(UNWRITTEN, is_requested=True))),
    reader=("data@a", backed_up("data,ro"), ON_B),
    reader_without_home=("data@a* data@b*", backed_up("data,ro"), ON_B, NO_HOME),
    replicas=(
        "data@b*",
        backed_up(replicas=2),
        node("b", "data", volume("nfs", options=NFS)),
        ended(),
        task("b", desired=COMPLETE),
    ),
    share=("data@b", backed_up(replicas=2), NO_HOME, *SHARES),
    scaled_away=("v1@a", PER_SLOT, node("a", "v1", "v2"), task(), task("b", desired=REMOVE, slot=2)),
    scaled_to_zero=("v1@a", changed(PER_SLOT, spec__replicated__replicas=0), node("a", "v1", "v2")),
)
def test_a_backup_is_planned_where_the_data_is(expected, given):
    """An asterisk marks a series that belongs to its node."""
    assert sorted(map(name_of, planned(store_with(NAS, backed_up(), *given)).values())) == expected.split()


@cases(
    home=("data@a", "", ON_B),
    beside_home=("data@b*", "b", ON_B, backed_up()),
    home_without_report=("data@a", "a", node("a")),
    share=("data@b", "", NO_HOME, *SHARES),
    share_on_named_node=("data@a", "a", NO_HOME, *SHARES),
    one_of_two=("data@b*", "b", NO_HOME, ON_B),
    unknown=("no such volume: data", "", NO_HOME, node("a")),
    wrong_node=("no such volume on that node: data", "c"),
)
def test_a_manual_backup_finds_its_node(expected, given):
    arguments = store_with(NAS, *given[1:]), "nas", "data", given[0]
    assert (refusal(on_request, *arguments) or name_of(on_request(*arguments))) == expected


def test_a_manual_backup_to_another_target_keeps_the_commands_and_the_set():
    assert on_request(store_with(NAS, backed_up()), "usb", "data", "").plan == changed(
        backed_up().spec.backups[0], to="usb"
    )
    both = service(
        "db", "data", "v{{.Task.Slot}}", spec__backups=[{"to": "nas", "path": path} for path in ("/0", "/1")]
    )
    other = service("web", "logs", spec__backups=[{"to": "nas"}])
    store = store_with(NAS, both, other, node("a", "data", "v1", "logs"))
    others = same_set(on_request(store, "usb", "data", ""), store)
    assert [(series.volume, series.plan) for series in others] == [("v1", BackupPlan(to="usb"))]


def test_commands_run_in_a_running_replica_of_the_writer():
    reader = service("agent", "data,ro", "logs")
    unfit = task("b"), task("a", STARTING, id="1"), task(id="2", desired=SHUTDOWN), task(id="3", kind=Task.KIND_CANARY)
    store = store_with(reader, task(of=reader, id="0"), *unfit, task(desired=COMPLETE))
    assert running_task(on_request(store, "nas", "data", ""), store).id == "db@a"


def status(**fields):
    """The status of an hourly backup. The clock of these tests begins at 0."""
    return changed(
        BackupStatus(target="nas", volume="data", schedule="@hourly"),
        **{"due_at": 2 * HOUR, "overdue_at": 3 * HOUR} | fields,
    )


OWED, UNPLANNED = {"due_at": HOUR, "overdue_at": HOUR}, {"schedule": "", "due_at": None, "overdue_at": None}
TESTED = {"restore_test__schedule": "@daily", "restore_test__due_at": DAY}


@cases(
    unchanged=({}, {}, {}),
    overdue=(OWED | {"overdue": True}, OWED, {}),
    new_schedule=({"schedule": "@daily", "due_at": DAY, "overdue_at": DAY + HOUR}, {}, {"schedule": "@daily"}),
    short_period=(
        {"schedule": "*/5 * * * *", "due_at": HOUR + 300, "overdue_at": HOUR + 600},
        UNPLANNED,
        {"schedule": "*/5 * * * *"},
    ),
    stays_owed=({"schedule": "@daily", "due_at": HOUR}, {"due_at": HOUR}, {"schedule": "@daily"}),
    schedule_removed=(UNPLANNED, OWED, {"schedule": "", "time_zone": "UTC"}),
    time_zone=({"schedule": "CRON_TZ=UTC @hourly"}, {}, {"time_zone": "UTC"}),
    own_time_zone=({"schedule": "TZ=UTC @hourly"}, {}, {"schedule": "TZ=UTC @hourly", "time_zone": "UTC"}),
    clock_set_back=(
        {"failed_at": HOUR, "checked_at": HOUR + 2},
        {"due_at": DAY, "failed_at": DAY, "checked_at": HOUR + 2},
        {},
    ),
    damage_of_old_release=({"error": CHECK_FAILED, "damage": CHECK_FAILED}, {"error": CHECK_FAILED}, {}),
    other_error=({"error": "down"}, {"error": "down"}, {}),
    tests_added=(TESTED, {}, {"verify": "@daily"}),
    tests_removed=({"restore_test": {}}, TESTED, {}),
)
def test_a_status_follows_its_plan_and_the_clock(expected, given):
    series = Series(BackupPlan(**{"to": "nas", "schedule": "@hourly"} | given[1]), "data", "a")
    assert statuses.current(status(**given[0]), series, HOUR) == status(**expected)


def test_a_status_names_its_series_and_keeps_only_damage_without_a_plan():
    first = statuses.current(None, Series(BackupPlan(to="nas"), "data", "a", True, DB, by_default=True), HOUR)
    assert (first.only_node_id, first.service, first.by_default) == ("a", "db", True)
    failing = status(error="down", damage="bad", failures=2, overdue=True, **TESTED)
    assert statuses.unplanned(failing) == status(error="bad", damage="bad", restore_test={}, **UNPLANNED)
    assert statuses.unplanned(status(error="down", **UNPLANNED)).error == "down"


def failed(at, failures=1, **fields):
    return status(error="down", failed_at=at, failures=failures, **fields)


@cases(
    unplanned=((None, None), status(volume="", **UNPLANNED)),
    earlier_failure=((2 * HOUR, None), failed(10)),
    cleared_failure=((2 * HOUR, None), status(failed_at=2 * HOUR)),
    retry=((2 * HOUR + 120, None), failed(2 * HOUR, 2)),
    next_period=((3 * HOUR, None), failed(3 * HOUR - 1)),
    restored=((2 * HOUR, HOUR), status(unsaved_restore="1")),
    restored_and_failing=((2 * HOUR, 10 + HOUR), failed(10, 9, unsaved_restore="1")),
    restored_and_damaged=((2 * HOUR, HOUR), failed(10, unsaved_restore="1", damage="down")),
    swarm_saved=((2 * HOUR, None), status(volume="", state_digest="new")),
    swarm_changed=((2 * HOUR, HOUR + 30), status(volume="", last__time=HOUR)),
    swarm_failing=((2 * HOUR, 310), failed(10, 9, volume="")),
    clock_set_back=((2 * HOUR, HOUR), status(volume="", last__time=DAY)),
    frequent_schedule=((2 * HOUR, None), status(volume="", schedule="*/30 * * * * *")),
)
def test_the_next_attempts_by_schedule_and_after_a_change(expected, given):
    assert (statuses.next_attempt(*given), statuses.next_attempt_after_change(*given, "new", HOUR)) == expected


def test_a_repository_is_checked_weekly_and_a_damaged_one_daily():
    intact, damaged = status(checked_at=1), status(damage="bad", damaged_at=1)
    assert [statuses.needs_check(intact, 7 * DAY + late) for late in (0, 1)] == [False, True]
    assert [statuses.needs_full_check(damaged, True, DAY + late) for late in (0, 1)] == [False, True]
    assert not statuses.needs_check(damaged, 8 * DAY)
    assert not statuses.needs_full_check(intact, False, 8 * DAY)
    statuses.note_damage(intact, "bad", 5)
    assert intact == status(checked_at=1, damage="bad", error="bad", damaged_at=5)


FAILURE, DAMAGE = {"error": "bad", "failures": 1, "failed_at": HOUR}, {"damage": "bad", "damaged_at": HOUR}


@cases(
    success=({}, OWED | {"error": "down", "failures": 2, "overdue": True, "failed_after_change": True}, {}, False),
    after_change=(OWED, OWED, {}, True),
    failure_after_change=(FAILURE | {"failed_after_change": True}, {}, {"error": "bad"}, True),
    damage=(FAILURE | DAMAGE, {}, {"error": "bad", "check_failed": True}, False),
    still_damaged=(FAILURE | DAMAGE, DAMAGE, {}, False),
    repaired=({}, DAMAGE, {"fully_checked": True}, False),
    empty=({"warning": "the backup is empty; slow"}, {}, {"snapshot": {}, "warning": "slow"}, False),
)
def test_a_backups_outcome_is_recorded(expected, given):
    stored, made = (
        status(**given[0]),
        BackUpResponse(**{"snapshot": {"size_bytes": 1}, "repository_id": "1"} | given[1]),
    )
    statuses.note_backup(stored, made, "a", "/nas", False, HOUR, given[2])
    assert stored == status(last=made.snapshot, node_id="a", repository_id="1", repository_url="/nas", **expected)


def test_only_a_restore_test_that_could_not_run_is_retried_early():
    test = RestoreTest(schedule="@daily")
    for now, has_run, due in ((1, False, 61), (1, False, HOUR + 1), (1, True, DAY), (DAY - 1, False, DAY)):
        statuses.note_test(test, RestoreTest(error="bad"), now, has_run)
        assert (test.error, test.failed_at.seconds, test.due_at.seconds) == ("bad", now, due)
    statuses.note_test(test, passed := RestoreTest(node="a", warning="slow", duration={"seconds": 7}), 5)
    assert test == changed(passed, schedule="@daily", passed_at=5, due_at=DAY)


@pytest.mark.parametrize(("url", "expected"), [("/nas", {"near"}), ("s3:nas", {"near", "far"})])
def test_a_first_backup_expects_the_other_repositories_that_its_node_can_see(url, expected):
    differences = {
        "near": {},
        "far": {"node_id": "b"},
        "data": {},
        "": {"by_default": True},
        "usb": {"target": "usb"},
        "new": {"last": None},
    }
    known = [status(**{"volume": name, "node_id": "a", "last": {}} | fields) for name, fields in differences.items()]
    assert (
        set(statuses.expected_repositories(Series(BackupPlan(to="nas"), "data"), changed(NAS, url=url), "a", known))
        == expected
    )


JOB = service(spec__replicated_job={})


@cases(
    task=(False, task()),
    sync_cycle=(False, home(copies=[copy_on("b", 9)]), home(copies=[copy_on("b")])),
    moved=(True, home("b")),
    named_volume=(True, node("b", "logs")),
    anonymous_volume=(False, node("b", volume(labels={ANONYMOUS: ""}))),
    job_ends=(True, ended(), JOB, task()),
    planned_backup=(False, status(id="1")),
    swarm_backup=(False, status(id="1", volume="", last={})),
    first_backup=(True, status(id="1", last={})),
    passed_test=(False, status(id="1", last={"id": "2"}, test_results=[{"backup_id": "2"}]), status(id="1", last={})),
    failed_test=(True, status(id="1", last={}, test_results=[{"error": "bad"}]), status(id="1", last={})),
)
@on_virtual_time
async def test_the_swarms_digest_changes_only_with_what_a_recovery_needs(expected, given):
    digest = StateDigest(store := store_with(*given[1:]))
    before = await digest.current()
    await put(store, given[0])
    assert (await digest.current() != before) == expected


@pytest.mark.parametrize(("recovered_at", "first"), [(0, 50), (70, 70)])
def test_restored_managers_recognize_the_backups_that_they_lack(recovered_at, first):
    store = store_with(
        changed(NAS, meta__created_at=50), changed(USB, meta__created_at=99), cluster(recovery__began_at=recovered_at)
    )
    branches, stored = swarm_history.SwarmBranches(), status()

    def back_up(advanced):
        branches.advance(store, advanced, NOW)
        return BackupSnapshot(
            branch_id=advanced.history.branches[-1].id, branch_count=advanced.history.branches[-1].count
        )

    backups = [
        BackupSnapshot(branch_id=5, branch_count=first),
        back_up(stored),
        back_up(changed(stored)),
        back_up(stored),
    ]
    assert [swarm_history.lacks(stored.history, backup) for backup in backups] == [False, False, True, False]
    assert backups[2] == changed(backups[1], branch_count=first + 2)
