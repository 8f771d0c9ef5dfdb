"""What a task needs, and what the scheduler counts as taken."""

from random import Random

import pytest

from flota.manager.eligibility.demand import Demand, fills_nodes, reserves_resources
from flota.manager.eligibility.filters import refusals
from flota.manager.eligibility.nodes import Held
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.v1.objects_pb2 import Network, Task
from tests.unit.manager.scheduler.objects import (
    CPU,
    DOWN,
    FAILED,
    FLAPPING,
    GPU,
    HOST_PORT,
    STOPPED,
    UNWANTED,
    VOLUME,
    changed,
    node,
    service,
    store_of,
    task,
    view_of,
)

NAMED, COUNTED = {"kind": "gpu", "name": "first"}, {"kind": "gpu", "count": 1}


@pytest.mark.parametrize(
    "need",
    [{"cpus": 4}, {"gib": 4}, HOST_PORT, GPU | {"assigned_generic": [NAMED]}, GPU | {"assigned_generic": [COUNTED]}],
)
def test_resources_are_taken_until_their_task_has_stopped(need):
    running = task("old", "a", **need)
    view = view_of(node("a", description__resources__generic=need.get("assigned_generic", [])), running)
    held = Held.of(running, active=False)
    assert reserves_resources(running)
    assert fills_nodes(running.spec) == (need != HOST_PORT)
    for fields, replicas, is_free in (({}, 1, False), (UNWANTED, 0, False), ({}, 1, False), (STOPPED, 0, True)):
        view.nodes.put_task(changed(running, **fields))
        assert view.nodes.replicas("web", "a") == replicas
        assert bool(refusals(view.demand_of(running), view.nodes.nodes["a"], view.nodes)) != is_free
        assert view.nodes.keep("slot", held) == is_free
    view.nodes.drop_node("a")
    assert not view.nodes.holds("slot")
    assert not view.nodes.keep("slot", held)


def test_a_device_that_the_node_has_lost_is_not_given_out_again():
    nodes = view_of(node("a"), task("old", "a", assigned_generic=[NAMED])).nodes
    nodes.release("old")
    assert not nodes.nodes["a"].generic.has([("gpu", 1)])


def test_a_task_counts_only_on_the_node_that_the_store_names():
    nodes = view_of(node("a"), node("b"), task("orphan", "gone")).nodes
    nodes.assume("new", nodes.nodes["b"], Demand("web", cpu=CPU))
    nodes.put_task(task("new", "a", cpus=1))
    assert (nodes.by_service, nodes.nodes["b"].cpu) == ({"web": {"a": 1}}, 4 * CPU)


@pytest.mark.parametrize("seed", range(3))
def test_the_counts_follow_any_series_of_events(seed):
    rng, nodes = Random(seed), view_of(node("a"), node("b")).nodes
    tasks = [task(str(number), "ab"[number % 2], of=rng.choice("xy"), **HOST_PORT) for number in range(6)]
    lost, states, leaving = UNWANTED | {"set_aside": {}}, {}, set()
    for subject in rng.choices(tasks, k=100):
        states[subject.id] = rng.choice([{}, {}, UNWANTED, lost, STOPPED])
        nodes.put_task(changed(subject, **states[subject.id]))
        leaving ^= {subject.id} if rng.random() < 0.5 else set()
        nodes.note_leaving(subject.id, subject.id in leaving)
        active = [task for task in tasks if states.get(task.id) == {}]
        replaced = [task for task in active if task.id in leaving]
        for counts, counted in ((nodes.by_service, active), (nodes.leaving, replaced)):
            listed = [(name, id) for name in counts for id, count in counts[name].items() for _ in range(count)]
            assert sorted(listed) == sorted((task.service_id, task.node_id) for task in counted)
            assert all(counts.values())
        assert set(nodes.set_aside) == {task.node_id for task in tasks if states.get(task.id) == lost}
        for id, info in nodes.nodes.items():
            assert info.confined == sum(set(counts) == {id} for counts in nodes.by_service.values())
            assert bool(info.ports) == any(
                task.node_id == id and states.get(task.id, STOPPED) != STOPPED for task in tasks
            )


def test_a_volume_binds_tasks_for_as_long_as_a_node_has_it():
    nodes = view_of(*(node(name, description__volumes=[{"name": "data"}]) for name in "ab")).nodes
    nodes.put_node(node("a"))
    nodes.put_node(nodes.nodes["b"].node)
    assert not nodes.has_volumes("a", ["data"])
    nodes.drop_node("b")
    assert nodes.has_volumes("a", ["data"])


def test_only_fixed_host_ports_are_reserved():
    ports = [{"published_port": 80}, {"publish_mode": "PUBLISH_MODE_HOST"}]
    assert not reserves_resources(task("new", endpoint__ports=ports))


def test_only_volumes_with_node_affinity_bind_a_task_without_a_node():
    mounts = [VOLUME, VOLUME | {"source": "own-{{.Task.Slot}}", "volume_node_affinity": True}]
    assert Demand.of(task("new", spec__container__mounts=mounts)).volumes == ("own-1",)
    assert Demand.of(task("new", "a", spec__container__mounts=mounts)).volumes == ()


@pytest.mark.parametrize(("driver", "is_plain"), [({}, True), ({"options": {"encrypted": ""}}, False)])
def test_only_an_unencrypted_network_depends_on_tunnels(driver, is_plain):
    view = view_of(Network(id="back", spec={"driver": driver}))
    demand = view.demand_of(task("new", spec__networks=[{"target": "back"}]))
    assert (demand.plain_networks, demand.devices) == (is_plain, ())


def test_a_one_off_task_is_no_replica():
    view = view_of(service("web"), service("api", spec__replicated__replicas=2), service("agent", spec__global={}))
    assert [view.demand_of(task("new", of=name)).is_single for name in ("web", "api", "agent")] == [True, False, False]
    demand = view.demand_of(task("new", kind=Task.KIND_RUN))
    assert (demand.service_id, demand.is_single) == ("web/one-off", False)


@pytest.mark.parametrize("gpu", [NAMED, COUNTED])
def test_reservations_survive_a_change_of_their_node_and_a_trial_without_them(gpu):
    host = node("a", description__resources__generic=[gpu, COUNTED | {"kind": "tpu"}, COUNTED | {"kind": "tpu"}])
    tpu = COUNTED | {"kind": "tpu"}
    nodes = view_of(host, task("old", "a", cpus=1, gib=1, assigned_generic=[gpu, tpu])).nodes

    def free():
        info = nodes.nodes["a"]
        devices = [sum(info.generic.has([(kind, count)]) for count in (1, 2, 3)) for kind in ("gpu", "tpu")]
        return info.cpu // CPU, info.memory >> 30, *devices

    nodes.put_node(host)
    room = nodes.room
    assert free() == (3, 3, 0, 1)
    with nodes.without("old"):
        assert free() == (4, 4, 1, 2)
    assert (free(), nodes.room) == ((3, 3, 0, 1), room)
    nodes.release("old")
    nodes.put_node(host)
    assert free() == (4, 4, 1, 2)


def test_requests_for_one_kind_of_device_add_up():
    generic = [NAMED, COUNTED | {"count": 2}, {"kind": "tpu"}]
    assert Demand.of(task("new", spec__resources__reservations__generic=generic)).generic == (("gpu", 3),)


def test_the_candidates_follow_the_nodes_and_pending_tasks_are_retried_for_a_new_one():
    view, lost = view_of(node("a")), task("lost", "a", set_aside={}, **UNWANTED)
    nodes, before = view.nodes, set()
    for apply, event, expected in (
        (nodes.put_node, node("b"), {"a", "b"}),
        (nodes.put_task, lost, {"b"}),
        (nodes.put_task, task("lost", "a", **UNWANTED), {"a", "b"}),
        (nodes.drop_node, "b", {"a"}),
    ):
        room = nodes.room
        apply(event)
        assert set(view.placement.scorer(Demand("web"), 0).candidates.nodes) == expected
        assert nodes.room > room or expected < before
        before = expected


def test_a_node_is_down_or_flapping_only_until_it_returns_or_is_removed():
    nodes = view_of(node("a", **DOWN), node("b", **DOWN | FLAPPING)).nodes
    nodes.put_node(node("a"))
    nodes.drop_node("b")
    assert nodes.down == nodes.flapping(0) == set()


@pytest.mark.parametrize(("state", "desired"), [("ASSIGNED", "READY"), ("RUNNING", "COMPLETE")])
def test_a_task_counts_from_its_assignment_also_in_a_job(state, desired):
    assigned = task("new", "a", status__state=f"TASK_STATE_{state}", desired_state=f"TASK_STATE_{desired}")
    assert view_of(node("a"), assigned).nodes.replicas("web", "a") == 1


@pytest.mark.parametrize(
    ("run", "max_attempts", "fields", "weights"),
    [(STABLE_AFTER, 0, {}, {"a": 0.5}), (None, 0, {}, {"a": 1}), (2, 0, HOST_PORT, {}), (2, 3, HOST_PORT, {"a": 1})],
)
async def test_a_failure_weighs_by_the_length_of_its_run_and_the_attempts_left(run, max_attempts, fields, weights):
    failed = task(
        "old", "a", status__timestamp__seconds=9000, spec__restart__max_attempts=max_attempts, **FAILED | fields
    )
    if run:
        failed.running_since.seconds = 9000 - int(run)
    view = await snapshot_of(store_of(node("a"), service("web"), failed))
    assert view.nodes.failures.by_node(view.demand_of(failed), 9000) == weights
