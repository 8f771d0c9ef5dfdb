"""When a move begins, stops tasks, finishes or goes back, and what each step stores."""

from functools import partial
from random import Random

import pytest

from flota.manager.volumes.handover.groups import group_of, groups_on
from flota.manager.volumes.moves import decide, writes
from flota.specs.task_states import RELEASE_SLOT
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.objects_pb2 import Task, VolumeMove
from tests.unit.manager.volumes.objects import (
    ARRIVED,
    ASSIGNED,
    COMPLETE,
    COPYING,
    DOWN,
    DRAINED,
    FAILED,
    NO_DB,
    NO_HOME,
    NO_NODE_A,
    NOW,
    PAUSED,
    REMOVE,
    RUNNING,
    SHUTDOWN,
    SHUTTING_DOWN,
    STARTING,
    STOPPING,
    UNKNOWN,
    Without,
    cases,
    changed,
    copy_on,
    ended,
    home,
    move,
    node,
    refusal,
    service,
    store_with,
    task,
)

DRAIN, CONSTRAINTS = VolumeMove.CAUSE_DRAIN, VolumeMove.CAUSE_CONSTRAINTS
DONE, MOVE_FAILED = VolumeMove.PHASE_DONE, VolumeMove.PHASE_FAILED
A_DRAINED, NO_NODE_B = node("a", "data", **DRAINED), Without(node("b"))
AGENT, COPIED = service("agent", "data,ro", replicas=None), service("db", "data,copies=2")
SLOT = {"service_id": "db", "slot": 1}
HEALTHY = task("b", running_since=NOW, status__container__healthy=True)
GAVE_UP = task("b", FAILED, SHUTDOWN, status__error="exit 1")


def moving(phase=COPYING, **fields):
    return home(move=move(phase, **fields))


def arrived(**fields):
    return home("b", epoch=2, move=move(ARRIVED, **{"stopped": [SLOT]} | fields))


def group_in(tables):
    return group_of(tables.volume_homes.get("data"), tables)


def step_in(store, caught_up=True):
    step = decide.decide(move(), store, NOW, caught_up)
    return f"{step.action.name} {step.why}".strip() + (f" for {step.until - NOW:g} s" if step.until else "")


STOPS = partial(task, desired=SHUTDOWN)


@cases(
    caught_up=("STOP", task(), STOPS(id="old")),
    replaced=("NOTHING", moving(id="other")),
    ended=("NOTHING", moving(DONE)),
    no_home=("NOTHING", NO_HOME),
    job=("COPY job db to end", task(job_iteration__index=1)),
    one_off=("COPY task db.1.db@a to end", task(kind=Task.KIND_RUN)),
    update=("COPY the update of db.1", task(), task(id="new")),
    other_home=("FAIL a volume has got another home meanwhile", home("c", move=move())),
    source_down=("FAIL a is down", node("a", state=DOWN)),
    target_removed=("FAIL node b was removed", NO_NODE_B),
    target_shuts_down=("FAIL b is shutting down", node("b", **SHUTTING_DOWN)),
    target_paused=("FAIL b takes no tasks any longer", node("b", **PAUSED)),
    back_to_drained_node=("STOP", node("b", **DRAINED), moving(returning=True)),
    drain=("STOP", A_DRAINED, moving(cause=DRAIN)),
    drain_ended=("FAIL the volume may stay on a", moving(cause=DRAIN)),
    drain_ended_late=("HAND_OVER", moving(STOPPING, cause=DRAIN), task(""), ended()),
    assigned_meanwhile=("STOP", moving(STOPPING), task("a", ASSIGNED)),
    stopping=("WAIT db.1 to stop for 70 s", moving(STOPPING), STOPS()),
    long_grace=("WAIT db.1 to stop for 90 s", moving(STOPPING), STOPS(spec__container__stop_grace_period=30)),
    stopped_late=("WAIT db.1 to stop for 70 s", moving(STOPPING, since=1), STOPS(meta__updated_at=NOW)),
    stuck=("FAIL db.1 did not stop", moving(STOPPING, since=NOW - 70), STOPS()),
)
def test_the_next_step_before_the_home_changes(expected, given):
    assert step_in(store_with(moving(), *given)) == expected


def test_no_task_stops_before_the_target_has_caught_up_and_the_service_can_spare_it():
    assert step_in(store_with(moving()), caught_up=False) == "COPY"
    members = service("db", "v{{.Task.Slot}}", replicas=3)
    tasks = [
        task(name, state, of=members, slot=slot, running_since=1)
        for slot, name, state in ((1, "a", RUNNING), (2, "b", STARTING), (3, "c", RUNNING))
    ]
    for returning, action in ((False, "COPY"), (True, "STOP")):
        assert step_in(store_with(members, *tasks, changed(moving(returning=returning), name="v1"))).startswith(action)


@cases(
    healthy=("FINISH", HEALTHY, task("b", STARTING, id="other", slot=2)),
    job=("WAIT db.1 to start for 600 s", task("b", STARTING, COMPLETE)),
    monitored=("WAIT db.1 to start for 5 s", task("b", running_since=NOW)),
    long_monitor=("WAIT db.1 to start for 30 s", service(spec__update__monitor=99), task("b", running_since=NOW)),
    unconfirmed=("WAIT db.1 to start for 600 s", task("b", running_since=NOW - 5)),
    confirmed=("FINISH", task("b", running_since=NOW - 5, confirmed_until=NOW)),
    never_confirmed=("GO_BACK db.1 was not confirmed as running on b", task("b", running_since=NOW - 605)),
    runs_elsewhere=("WAIT db.1 to start for 600 s", changed(HEALTHY, node_id="c")),
    pending=("WAIT db.1 to start for 60 s", task("")),
    never_placed=("GO_BACK db.1 was not ready within 60 s on b", task(""), arrived(since=NOW - 60)),
    one_failure=("WAIT db.1 to start for 600 s", GAVE_UP, task("")),
    crash_loop=("GO_BACK db.1 failed 3 times on b: exit 1", GAVE_UP, task("", restarts__short_runs=3)),
    no_restart=("GO_BACK db.1 failed on b: exit 1", GAVE_UP),
    failed_elsewhere=("FINISH", changed(GAVE_UP, node_id="a"), ended("b", id="stopped")),
    failed_before_move=("FINISH", GAVE_UP, arrived(stopped=[SLOT | {"created_index": 99}])),
    slot_removed=("FINISH", changed(GAVE_UP, desired_state=REMOVE)),
    scaled_to_zero=("FINISH", GAVE_UP, service(replicas=0)),
    service_removed=("FINISH", GAVE_UP, NO_DB),
    did_not_run_before=("FINISH", task(""), arrived(stopped=[])),
    stored_without_slots=("WAIT db.1 to start for 60 s", task(""), arrived(stopped=[], stopped_at=NOW)),
    target_down=("GO_BACK b went down before db.1 was ready", task(""), node("b", state=DOWN)),
    target_removed=("GO_BACK b was lost", NO_NODE_B),
    promoted=("GO_BACK b was lost", changed(arrived(), node_id="c")),
    not_reported=("WAIT the report of its new home for 60 s", node("b")),
    never_reported=("FINISH", node("b"), arrived(since=NOW - 60)),
    no_deadline=("WAIT db.1 to start for 600 s", service(spec__update__deadline=0), task("b", STARTING)),
    short_deadline=("WAIT db.1 to start for 20 s", service(spec__update__deadline=20), task("")),
    unconfirmed_with_short_deadline=(
        "WAIT db.1 to start for 600 s",
        service(spec__update__deadline=20),
        task("b", running_since=NOW - 5),
    ),
    unconfirmed_with_long_deadline=(
        "WAIT db.1 to start for 900 s",
        service(spec__update__deadline=900),
        task("b", running_since=NOW - 5),
    ),
)
def test_the_next_step_at_the_new_home(expected, given):
    assert step_in(store_with(arrived(), node("b", "data"), *given)) == expected


@cases(
    stop=("for 70 s", moving(STOPPING, since=1), STOPS()),
    start=("for 60 s", arrived(since=1), task("")),
    confirmation=("for 600 s", arrived(), task("b", running_since=1)),
)
def test_a_new_leader_restarts_the_deadlines(expected, given):
    store = store_with(*given)
    store.waits_restart_at = NOW
    assert step_in(store).endswith(expected)


def test_a_node_is_asked_once_and_only_after_the_monitor_time():
    tx = store_with(arrived(), task("b", running_since=NOW - 5)).trial()
    assert [decide.decide(move(), tx, now, True).questions for now in (NOW - 1, NOW)] == [(), ("db@b",)]
    for now in (NOW, NOW + 1):
        writes.ask_nodes(tx, ["db@b", "removed"], now)
    assert tx.tasks.get("db@b").confirmation_asked_at.seconds == NOW
    assert not decide.decide(move(), tx, NOW, True).questions


PINNED, PINNED_READER = service(where="node.id==b"), service("web", "data,ro", where="node.id==b")


@cases(
    active=(None, task()),
    drained=(DRAIN, A_DRAINED),
    cache=(None, A_DRAINED, service("db", "data,on-loss=empty")),
    down=(None, changed(A_DRAINED, status__state=DOWN)),
    shutting_down=(None, changed(A_DRAINED, **SHUTTING_DOWN)),
    removed=(None, NO_NODE_A),
    excluded=(CONSTRAINTS, task("", of=PINNED)),
    evicted=(CONSTRAINTS, task(evicted="too little memory")),
    excluded_without_task=(None, PINNED),
    excluded_other_service=(None, task("", of=PINNED), home(writers=["cron"])),
    restored_for_writer=(CONSTRAINTS, task("", of=PINNED), home(writers=[])),
    restored_for_reader=(None, PINNED_READER, task("", of=PINNED_READER), home(writers=[])),
)
def test_only_a_drain_or_an_excluded_writer_causes_a_move(expected, given):
    store = store_with(*given)
    assert decide.cause_of(group_in(store), store) == expected


FAILED_OVER, DUMP = home(promoted=copy_on("a")), service("dump", "data,ro", "/srv")
LEFT_ON_B = DUMP, ended("b", of=DUMP), changed(task("", of=DUMP), bind_search={})
INDEXER = service("indexer", "data,ro", "own")
OWN_ON_B = INDEXER, task("", of=INDEXER), home("b", name="own", writers=["indexer"]), node("b", "own")


@cases(
    bind=("data to b", FAILED_OVER, *LEFT_ON_B),
    no_failover=("", *LEFT_ON_B),
    node_down=("", FAILED_OVER, *LEFT_ON_B, node("b", status__state=DOWN)),
    node_paused=("", FAILED_OVER, *LEFT_ON_B, node("b", **PAUSED)),
    not_set_aside=("", changed(FAILED_OVER, former_homes=[copy_on("b")]), *LEFT_ON_B),
    unchecked_bind=("", FAILED_OVER, *LEFT_ON_B, task("", of=DUMP)),
    shared_bind=("", FAILED_OVER, *LEFT_ON_B, changed(task("", of=DUMP), bind_search={"node_ids": ["a"]})),
    stopped_reader=("", FAILED_OVER, *LEFT_ON_B[:2]),
    own_volume=("own to a", FAILED_OVER, *OWN_ON_B),
    other_volume_moves=("", changed(FAILED_OVER, move=move()), *OWN_ON_B),
    pinned=("data to b", FAILED_OVER, PINNED_READER, ended("b", of=PINNED_READER), task("", of=PINNED_READER)),
    pinned_later=("", FAILED_OVER, PINNED_READER, task("", of=PINNED_READER)),
)
def test_volumes_move_together_for_a_reader_that_a_failover_has_left_behind(expected, given):
    store = store_with(*given)
    groups = (group_of(one, store) for one in store.volume_homes)
    moves = [f"{one.names[0]} to {decide.only_target(one, store).id}" for one in groups if decide.cause_of(one, store)]
    assert ", ".join(moves) == expected


def other_move(node_id, name, writer="web"):
    return home(node_id, name, writers=[writer], move=move(id=name))


@cases(
    second=(True, task(), other_move("a", "x"), other_move("c", "y")),
    third=(False, other_move("a", "x"), other_move("a", "y")),
    moving=(False, moving()),
    away=(False, node("a", state=UNKNOWN)),
    removed=(False, NO_NODE_A),
    other_slot=(False, task(), other_move("c", "x", "db")),
    other_slot_without_task=(True, other_move("c", "x", "db")),
)
def test_two_moves_leave_a_node_and_one_stops_a_service_at_a_time(expected, given):
    store = store_with(*given)
    assert decide.has_turn(group_in(store), store) == expected


@cases(
    done=(0, moving(DONE)),
    third=(NOW + 8, moving(MOVE_FAILED, failures=3, cause=DRAIN)),
    downtime=(NOW + 30, moving(MOVE_FAILED, failures=1, cause=DRAIN, start_failure="exit 1")),
    manual=(NOW + 2, moving(MOVE_FAILED, start_failure="exit 1")),
)
def test_a_failed_move_is_retried_with_backoff(expected, given):
    assert decide.retry_at(group_in(store_with(*given))) == expected


def test_volumes_that_share_a_task_move_together():
    logs, both = service("logs", "logs"), service("web", "data,ro", "logs,ro", "far,ro")
    ignored = task("b"), ended(id="run", slot=9, kind=Task.KIND_RUN)
    stored = home(name="logs"), home(name="alone"), home("c", "far")
    # Only the running task of `web` still mounts the volumes.
    store = store_with(logs, service("web", "new"), *stored, task(), task(""), task(of=logs), task(of=both), *ignored)
    alone, joined = groups_on("a", store)
    assert (alone.names, alone.future, joined.names) == (["alone"], [], ["data", "logs"])
    assert [future.id for future in joined.future] == ["db@", "logs@a", "web@a"]
    assert [placed.id for placed in joined.placed] == ["db@a", "logs@a", "web@a"]
    assert group_in(store) == joined


@pytest.mark.parametrize("has_volumes", [True, False])
def test_a_release_command_belongs_to_the_group_of_the_volumes_that_it_mounts(has_volumes):
    release = task(id="release", slot=RELEASE_SLOT, kind=Task.KIND_RELEASE_COMMAND)
    if not has_volumes:
        del release.spec.container.mounts[:]
    (group,) = groups_on("a", store_with(task(), release))
    assert {placed.id for placed in group.placed} == {"db@a", *["release"] * has_volumes}


def test_a_slot_without_a_task_keeps_its_volume():
    members = service("db", "v{{.Task.Slot}}", replicas=2)
    store = store_with(NO_HOME, members, *(home(name=f"v{slot}") for slot in (2, 3, 4)), ended(of=members, slot=4))
    assert [[future.slot for future in group.future] for group in groups_on("a", store)] == [[2], [], [4]]


def written(write, *objects):
    """Return the transaction, and the move that it has stored."""
    write(tx := store_with(*objects).trial())
    return tx, tx.volume_homes.get("data").move


def desired_states(tx):
    return sorted((stored.node_id, stored.desired_state < SHUTDOWN) for stored in tx.tasks)


@cases(
    manual=(move(), {}, moving(MOVE_FAILED, failures=2)),
    replaces_automatic=(move(), {}, moving(cause=DRAIN)),
    retry=(move(cause=DRAIN, failures=2), {"cause": DRAIN}, moving(MOVE_FAILED, failures=2)),
    refused=(move(MOVE_FAILED, error="full", failures=1), {"error": "full"}),
    after_success=(move(cause=DRAIN), {"cause": DRAIN}, moving(DONE, failures=2)),
)
def test_a_new_move_is_stored_with_its_source_and_earlier_failures(expected, given):
    new = VolumeMove(id="move", target_id="b", **given[0])
    tx, stored = written(lambda tx: writes.begin(tx, group_in(tx), new, NOW), task(), *given[1:])
    assert stored == changed(expected, began_at=NOW)
    assert len(tx.tasks.get("db@a").decisions) == bool(new.error)


@cases(restored=("being restored", home(restore__active=True)), removed=("another home", NO_HOME))
def test_no_move_begins_for_a_home_that_has_changed(expected, given):
    assert expected in refusal(writes.begin, store_with(*given).trial(), group_in(store_with()), move(), NOW)


@cases(
    running=((True, 1), task()),
    starting=((False, 0), task("a", STARTING)),
    returning=((False, 0), task(), moving(returning=True)),
    again=((True, 1), task(), moving(stopped=[SLOT])),
)
def test_a_stop_records_the_slots_that_ran_and_replaces_their_tasks(expected, given):
    tx, stored = written(lambda tx: writes.stop_tasks(tx, move(), NOW, Random(0)), moving(), *given)
    assert (stored.phase, stored.HasField("stopped_at"), len(stored.stopped)) == (STOPPING, *expected)
    assert desired_states(tx) == [("", True), ("a", False)]


@cases(
    two_in_slot=(1, task(), task(id="new")),
    already_replaced=(1, task(), task("")),
    cancelled_replacement=(1, task(), STOPS("")),
    job=(0, task(job_iteration__index=1)),
    one_off=(0, task(kind=Task.KIND_RUN)),
)
def test_only_a_replicas_slot_gets_one_replacement(expected, given):
    tx, _ = written(lambda tx: writes.replace_tasks(tx, group_in(tx), "it moves", NOW, Random(0)), *given)
    assert [node_id for node_id, is_wanted in desired_states(tx) if is_wanted] == [""] * expected


@cases(
    stopping=(move(), moving(STOPPING, stopped_at=1, since=1)),
    returning=(move(STOPPING, returning=True), moving(STOPPING, returning=True)),
    arrived=(move(ARRIVED), moving(ARRIVED)),
)
def test_a_new_leader_lets_the_tasks_run_while_it_copies_again(expected, given):
    assert written(lambda tx: writes.start_again(tx, move(), NOW), *given)[1] == expected


def test_late_writes_of_a_replaced_move_change_nothing():
    tx = store_with(moving(id="other", cause=DRAIN), task()).trial()
    writes.stop_tasks(tx, move(), NOW, Random(0))
    writes.start_again(tx, move(), NOW)
    writes.conclude(tx, move(), "", NOW, Random(0))
    writes.forget(tx, group_in(tx))
    assert not writes.fail(tx, move(), "late", NOW)
    assert not tx.actions


def test_the_targets_copy_becomes_the_volume_and_the_source_becomes_a_copy():
    others = service("writer", replicas=None), service("other", "logs,ro", replicas=None), service("web", "data,ro")
    tasks = [
        *(task("b", of=owner) for owner in (AGENT, *others, service("removed"))),
        task("b", FAILED, of=AGENT, id="ended"),
    ]
    before = home(move=move(STOPPING), copies=[copy_on("b"), copy_on("c")])
    tx, _ = written(lambda tx: writes.change_home(tx, move(), NOW), COPIED, AGENT, *others, *tasks, before)
    assert ("node", "b") in tx.actions
    assert [stored.id for stored in tx.tasks if stored.desired_state == SHUTDOWN] == ["agent@b"]
    for _ in range(2):
        writes.record_source(tx, move())
    assert list(tx.volume_homes.get("data").copies) == [copy_on("a", MOVE_SERIALS, age=0), copy_on("c")]
    for objects in ([arrived()], [COPIED, changed(arrived(), epoch=3)]):
        assert not written(lambda tx: writes.record_source(tx, move()), *objects)[0].actions


FAILURE = "db.1 failed on b: exit 1"
BACK = {"source_id": "b", "target_id": "a"}


def stranded(why):
    return move(DONE, start_failure=FAILURE, error=f"{FAILURE}; the volume cannot go back: {why}")


@cases(
    ready=(move(DONE, ready_at=NOW), "", HEALTHY, arrived(failures=2)),
    source_not_retired=(move(DONE, error="busy"), "busy"),
    goes_back=(move(STOPPING, **BACK, returning=True, start_failure=FAILURE, epochs={"data": 2}), "", GAVE_UP),
    is_back=(
        move(MOVE_FAILED, **BACK, failures=1, start_failure="x", error="x"),
        "",
        arrived(returning=True, start_failure="x"),
    ),
    source_outdated=(stranded("busy"), "busy", GAVE_UP),
    source_down=(stranded("a is down"), "", GAVE_UP, node("a", state=DOWN)),
    source_paused=(stranded("a is paused"), "", GAVE_UP, node("a", **PAUSED)),
)
def test_a_move_ends_or_goes_back(expected, given):
    objects = arrived(), node("b", "data"), AGENT, task(of=AGENT), *given[1:]
    tx, stored = written(lambda tx: writes.conclude(tx, move(), given[0], NOW, Random(0)), *objects)
    assert changed(stored, stopped=[]) == expected
    assert [former.node_id for former in tx.volume_homes.get("data").former_homes] == ["a"] * bool(given[0])
    assert tx.tasks.get("agent@a").desired_state == SHUTDOWN
    replacements = [(new.not_before.seconds, new.restarts.ByteSize()) for new in tx.tasks if not new.node_id]
    assert replacements == [(NOW, 0)] * stored.returning


@cases(excluded=("db.1 may not run on a", arrived(), PINNED), promoted=("another home", home("c")))
def test_a_volume_does_not_go_back_if_that_cannot_help(expected, given):
    store = store_with(*given)
    assert expected in decide.why_no_return(move(), group_in(store), store)


@cases(
    copying=(move(MOVE_FAILED, error="full", failures=1), moving()),
    returning=(stranded("full"), moving(STOPPING, **BACK, returning=True, start_failure=FAILURE)),
    arrived=(move(ARRIVED), moving(ARRIVED)),
)
def test_a_move_fails_only_before_the_home_changes(expected, given):
    tx, stored = written(lambda tx: writes.fail(tx, move(), "full", NOW), task(), STOPS(id="old"), *given)
    assert stored == expected
    assert [noted.id for noted in tx.tasks if noted.decisions] == ["db@a"] * bool(stored.error)


def test_the_failure_of_a_users_move_is_not_forgotten():
    assert not written(lambda tx: writes.forget(tx, group_in(tx)), moving(MOVE_FAILED))[0].writes


def test_a_repeated_refusal_is_noted_once():
    tx = store_with(task()).trial()
    for second, error in enumerate(("full", "full", "down")):
        writes.begin(tx, group_in(tx), move(error=error), NOW + second)
    assert [noted.text.split()[-1] for noted in tx.tasks.get("db@a").decisions] == ["full", "down"]


def test_a_task_of_a_removed_service_stops_without_a_replacement():
    group = group_in(store_with(task()))
    tx, _ = written(lambda tx: writes.replace_tasks(tx, group, "it moves", NOW, Random(0)), task(), NO_DB)
    assert desired_states(tx) == [("a", False)]
