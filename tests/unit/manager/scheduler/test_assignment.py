"""Which node each pending task gets, given the stored objects."""

from random import Random

import pytest

from flota.manager.clocks.clock import SystemClock
from flota.manager.scheduler.loop import Scheduler
from flota.v1.objects_pb2 import Task, VolumeHome
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.scheduler.cluster import GIB
from tests.unit.manager.scheduler.objects import (
    BEFORE_REBOOT,
    CPU,
    DOWN,
    DRAINED,
    HOST_PORT,
    NEW,
    PAUSED,
    PENDING,
    PRESSURE,
    STOPPED,
    VOLUME,
    node,
    service,
    store_of,
    task,
)

REPLACES = {"replaces": "old", "former_node_id": "a"}
RESERVE = {"description__system_reserve_bytes": GIB}
OTHER = task("other", "a", of="other")


async def decide(*objects):
    """Return the node of each pending task, or "" if it has to wait."""
    scheduler = Scheduler(store_of(*objects), SystemClock(), Random(1))
    await scheduler.read_tables()
    tasks = [task for task in objects if isinstance(task, Task) and task.status.state <= TaskState.TASK_STATE_PENDING]
    outcome = scheduler.decide(tasks, 0)
    assert sorted(id for id, *_ in [*outcome.placed, *outcome.unplaced]) == sorted(task.id for task in tasks)
    nodes = {id: info.id for id, info, *_ in outcome.placed}
    return [nodes.get(task.id, "") for task in tasks]


@pytest.mark.parametrize(
    ("state", "old", "new", "expected"),
    [
        ({}, {}, {}, "a"),
        ({}, {}, {"moves": True}, "b"),
        ({}, {}, {"spec__force_update": 1}, "b"),
        ({}, {}, {"replaces": "pruned"}, "a"),
        ({}, {}, NEW | {"room_after": "old"}, ""),
        ({}, {}, PENDING | {"on": "gone"}, ""),
        ({}, HOST_PORT, HOST_PORT, ""),
        ({}, HOST_PORT, HOST_PORT | {"on_trial": True}, "b"),
        ({}, HOST_PORT, HOST_PORT | {"spec__force_update": 1}, "b"),
        ({}, HOST_PORT, HOST_PORT | {"room_after": "old", "spec__force_update": 1}, "b"),
        ({}, STOPPED, {"room_after": "old", "spec__force_update": 1}, "a"),
        ({}, {"node_id": "gone"}, {"former_node_id": "gone"}, "b"),
        (PRESSURE, HOST_PORT, HOST_PORT, "b"),
    ],
)
async def test_a_replacement_stays_on_a_fuller_node_or_waits_for_it(state, old, new, expected):
    tasks = OTHER, task("old", "a", **old), task("new", **REPLACES | new)
    assert await decide(node("a", **state), node("b"), *tasks) == [expected]


async def test_a_move_does_not_wait_for_the_node_that_it_leaves():
    tasks = task("old", "a", cpus=3), task("new", cpus=3, moves=True, **REPLACES), task("spare", "b", slot=2)
    assert await decide(node("a"), node("b"), *tasks) == ["b"]


@pytest.mark.parametrize(
    ("state", "had_gib", "new", "fits"),
    [
        (PRESSURE, 0, {}, True),
        (PRESSURE, 0, {"moves": True}, False),
        (PRESSURE, 0, {"cpus": 5}, False),
        (PRESSURE, 0, PENDING | {"on": "a"}, True),
        (PRESSURE, 0, {"former_node_id": "", "spec__container__mounts": [VOLUME]}, False),
        (PRESSURE, 0, {"former_node_id": "", "kind": Task.KIND_RUN}, False),
        (PRESSURE, 0, {"former_node_id": "", "kind": Task.KIND_RUN, "spec__container__mounts": [VOLUME]}, True),
        (BEFORE_REBOOT, 0, {}, True),
        (BEFORE_REBOOT | PAUSED, 0, {}, False),
        (RESERVE, 4, {"gib": 4}, True),
        (RESERVE, 3, {"gib": 4}, False),
        (RESERVE, 0, {"gib": 4}, False),
    ],
)
async def test_a_node_that_takes_no_new_load_still_takes_a_replacement(state, had_gib, new, fits):
    tasks = task("old", "a", gib=had_gib, **STOPPED), task("new", **REPLACES | new)
    assert await decide(node("a", **state), *tasks) == ["a" if fits else ""]


@pytest.mark.parametrize(("follower_on", "replicas", "expected"), [("a", 1, "a"), ("b", 1, "b"), ("a", 2, "b")])
async def test_the_last_replica_beside_a_follower_stays_although_the_spread_could_improve(
    follower_on, replicas, expected
):
    nodes = [node(name, spec__annotations__labels={"zone": zone}) for name, zone in ("ax", "by", "cx")]
    side = service("web"), service("side", "service.web==same-node"), task("side", follower_on, of="side")
    new = task("new", spec__placement__preferences=[{"spread": {"descriptor": "node.labels.zone"}}], **REPLACES)
    spare = task("spare", "a" if replicas == 2 else "c", slot=2)
    assert await decide(*nodes, *side, task("old", "a"), spare, new) == [expected]


async def test_a_slot_keeps_its_capacity_from_a_task_with_a_higher_priority():
    agent = task("agent", "a", of="agent", slot=0, cpus=3, **PENDING)
    tasks = agent, task("old", "a", cpus=3, **STOPPED), task("new", cpus=3, **REPLACES)
    assert await decide(node("a"), *tasks) == ["", "a"]


async def test_a_replacement_without_kept_capacity_takes_its_turn():
    tasks = task("running", "a", slot=2), task("spare", cpus=3, former_node_id="gone"), task("api", of="api", cpus=3)
    assert await decide(node("a"), *tasks) == ["", "a"]


async def test_one_off_tasks_of_a_service_have_their_own_needs():
    tasks = [task(str(cpus), slot=cpus, cpus=cpus, kind=Task.KIND_RUN) for cpus in (1, 2, 5)]
    assert await decide(node("a"), tasks[0], tasks[2], tasks[1]) == ["a", "", "a"]


RETRIED_MOVE = {"move": {"phase": "PHASE_FAILED", "cause": "CAUSE_DRAIN", "source_id": "a", "target_id": "b"}}


@pytest.mark.parametrize(
    ("state", "home", "new", "fits"),
    [
        (DRAINED, RETRIED_MOVE, {}, True),
        (DRAINED, RETRIED_MOVE, {"cpus": 5}, False),
        (DRAINED, RETRIED_MOVE, {"job_iteration": {}}, False),
        (DRAINED, {}, {}, False),
        (PAUSED, RETRIED_MOVE, {}, False),
        (PRESSURE, {}, {}, False),
        (PRESSURE, {"promoted": {}}, {}, True),
        (PRESSURE, {"move": {"returning": True, "phase": "PHASE_ARRIVED"}}, {}, True),
    ],
)
async def test_a_task_runs_on_a_drained_or_full_home_only_around_a_move_or_failover(state, home, new, fits):
    objects = (
        node("a", description__volumes=[{"name": "data"}], **state),
        VolumeHome(id="home", name="data", node_id="a", writers=["web"], **home),
        service("web", spec__task__container__mounts=[VOLUME]),
        task("new", spec__container__mounts=[VOLUME], **new),
    )
    assert await decide(*objects) == ["a" if fits else ""]


async def test_pending_tasks_of_two_versions_follow_their_own_constraints():
    old = task("old", constraints=["node.id==a"], spec_version__index=1)
    new = task("new", constraints=["node.id==b"], spec_version__index=2, slot=2)
    assert await decide(node("a"), node("b"), old, new) == ["a", "b"]


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([], ["b", ""]),
        ([task("spare", "a", slot=3)], ["b", ""]),
        ([task("spare", "b", slot=3)], ["", ""]),
        ([task("added", slot=3)], ["", "", "b"]),
    ],
)
async def test_one_task_of_a_service_does_not_wait_for_a_booting_node(others, expected):
    tasks = [task(str(slot), slot=slot, former_node_id="a") for slot in (1, 2)]
    assert await decide(node("a", status__replace_after={}, **DOWN), node("b"), *tasks, *others) == expected


@pytest.mark.parametrize(
    ("claimant", "ending"),
    [
        ([service("db", spec__global={}, spec__task=task("model", cpus=2).spec)], ")"),
        ([service("db"), task("lost", "b", of="db", cpus=2)], "; capacity is kept for db, whose node is unreachable"),
    ],
)
async def test_a_claim_keeps_capacity_from_spare_replicas_only_during_the_decision(claimant, ending):
    scheduler = Scheduler(store_of(node("a"), node("b", **DOWN), *claimant), SystemClock(), Random(1))
    view = await scheduler.read_tables()
    [(_, why)] = scheduler.decide([task(str(slot), slot=slot, cpus=1) for slot in (1, 2, 3)], 0).unplaced
    assert why.endswith(ending)
    assert view.nodes.nodes["a"].cpu == 2 * CPU
