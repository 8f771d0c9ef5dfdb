"""Capacity that is kept for tasks to come: claims, slot reservations, and the place of a predecessor."""

import pytest

from flota.manager.scheduler.priority import Priorities
from flota.manager.scheduler.replacement_fit import Successions, waits_for_addresses
from flota.manager.scheduler.slot_reservations import SlotReservations
from flota.v1.objects_pb2 import Task
from tests.present_release import new_cluster
from tests.unit.manager.scheduler.objects import (
    CPU,
    DOWN,
    FAILED,
    GPU,
    HOST_PORT,
    NEW,
    PENDING,
    STOPPED,
    UNWANTED,
    changed,
    node,
    service,
    store_of,
    task,
    view_of,
)

NO_RESTART = {"spec__restart__condition": "CONDITION_NONE"}
NEVER = {"spec__lost_after__never": True}
AGENT = service("web", spec__global={}, spec__task__resources__reservations__nano_cpus=CPU)


@pytest.mark.parametrize(
    ("fields", "last_task", "is_claimed"),
    [
        ({}, None, True),
        ({}, PENDING, True),
        ({}, STOPPED, True),
        ({}, STOPPED | NO_RESTART, False),
        ({}, FAILED, False),
        ({}, {}, False),
        ({"spec__replicated": {}}, None, False),
        ({"spec__stopped": True}, None, False),
        ({"spec__task": {}}, None, False),
        ({"spec__task": {}, "spec__endpoint__ports": HOST_PORT["endpoint__ports"]}, None, True),
        ({"waits_for": "db"}, None, False),
        ({"gate__stage": "STAGE_RELEASE"}, None, False),
    ],
)
def test_a_global_service_claims_the_nodes_on_which_its_task_will_come(fields, last_task, is_claimed):
    view = view_of(node("a"), *([] if last_task is None else [task("last", "a", slot=0, **last_task)]))
    priorities = Priorities(view.nodes, view.tables)
    priorities.note(AGENT)
    room = view.nodes.room
    priorities.note(changed(AGENT, **fields))
    assert any(node_ids for _, node_ids in priorities.global_claims()) == is_claimed
    assert view.nodes.room > room


@pytest.mark.parametrize(
    ("fields", "others", "is_claimed"),
    [
        ({}, [service("web")], True),
        ({}, [], False),
        ({}, [service("web", **NEVER)], False),
        ({}, [service("web"), changed(new_cluster("c"), **NEVER)], False),
        ({}, [service("web"), task("spare", "b", slot=2)], False),
        *(
            (fields, [service("web")], False)
            for fields in (UNWANTED, FAILED, NO_RESTART, {"slot": 0}, {"cpus": 0}, {"kind": Task.KIND_CANARY})
        ),
    ],
)
def test_a_service_on_an_unreachable_node_claims_capacity_if_it_will_be_replaced(fields, others, is_claimed):
    view = view_of(node("a", **DOWN), node("b"), task("lost", "a", **{"cpus": 1} | fields), *others)
    assert bool(Priorities(view.nodes, view.tables).lost_claims()) == is_claimed


@pytest.mark.parametrize(
    ("old", "new", "kept_cpus"),
    [
        (STOPPED, {}, 2),
        (STOPPED, {"cpus": 1}, 1),
        (FAILED, UNWANTED, 2),
        (STOPPED, UNWANTED, 0),
        (UNWANTED, {}, 0),
        (STOPPED | {"cpus": 5}, {"cpus": 5}, 0),
        (STOPPED, {"on": "b"}, 0),
        (STOPPED, {"on": "gone"}, 0),
        (STOPPED, {"moves": True}, 0),
        (STOPPED, {"kind": Task.KIND_CANARY}, 0),
        (STOPPED, {"job_iteration": {}}, 0),
        (STOPPED, {"former_node_id": "b"}, 0),
        (STOPPED, {"former_node_id": "gone"}, 0),
        (STOPPED, {"constraints": ["node.id==b"]}, 0),
        (STOPPED | {"slot": 0}, PENDING | {"slot": 0, "on": "a"}, 2),
    ],
)
def test_a_slot_keeps_what_its_replacement_can_use(old, new, kept_cpus):
    tasks = task("old", "a", **{"cpus": 2} | old), task("new", **{"cpus": 3, "former_node_id": "a"} | new)
    view = view_of(node("a"), node("b"), *tasks)
    reservations, free = SlotReservations(view.nodes, view.tables), view.nodes.nodes["a"].cpu
    for subject in tasks:
        reservations.note(subject)
        assert free - view.nodes.nodes["a"].cpu == kept_cpus * CPU
        assert bool(reservations.of(subject)) == bool(kept_cpus)


@pytest.mark.parametrize(
    ("new", "ports", "gpus"), [(HOST_PORT, 1, 0), (GPU, 0, 1), ({}, 0, 0), (HOST_PORT | {"former_node_id": "b"}, 0, 0)]
)
def test_what_a_replacement_does_not_need_is_offered_to_pending_tasks(new, ports, gpus):
    gpu = [{"kind": "gpu", "count": 1}]
    old = task("old", "a", assigned_generic=gpu, **HOST_PORT, **FAILED)
    view = view_of(node("a", description__resources__generic=gpu), node("b"), old)
    reservations, room, info = SlotReservations(view.nodes, view.tables), view.nodes.room, view.nodes.nodes["a"]
    reservations.note(old)
    reservations.note(old)
    assert view.nodes.room == room
    replacement = task("new", meta__created_index=9, **{"former_node_id": "a"} | new)
    view.tables.tasks.put(replacement)
    reservations.note(replacement)
    assert (len(info.ports), info.generic.has([("gpu", 1)]), view.nodes.room) == (ports, not gpus, room + 1)


def outlooks(*objects):
    view = view_of(node("a"), *objects)
    successions = Successions(view.nodes, view.tables)
    return [successions.outlook(new, "", view.demand_of)[0] for new in objects if getattr(new, "replaces", "")]


@pytest.mark.parametrize(
    ("old", "new", "stops"),
    [
        ({}, {"cpus": 4}, True),
        ({}, {"cpus": 5}, False),
        ({}, {"moves": True}, False),
        ({}, {"on_trial": True}, True),
        ({}, {"on_trial": True, "cpus": 3}, False),
        ({}, {"on_trial": True, "gib": 3}, False),
        ({}, PENDING | {"on_trial": True, "cpus": 3, "on": "a"}, True),
        (UNWANTED, {}, False),
        (UNWANTED, {"room_after": "old"}, True),
        (FAILED, {}, False),
        (FAILED, NEW, False),
        ({"status__state": "TASK_STATE_ASSIGNED"}, {}, True),
        ({}, {"on_trial": True, "cpus": 1, "gib": 1}, True),
        ({"node_id": "gone"}, {}, False),
        ({}, NEW | {"moves": True}, True),
        ({}, NEW | {"cpus": 5}, False),
        ({}, NEW | {"moves": True, "cpus": 3, "on": "a"}, False),
    ],
)
def test_a_task_is_stopped_only_if_its_replacement_then_fits(old, new, stops):
    tasks = task("old", "a", cpus=3, gib=3, **old), task("new", replaces="old", **new)
    assert outlooks(node("b"), *tasks) == ["old" if stops else ""]


@pytest.mark.parametrize("growth", [{}, {"cpus": 3}, {"gib": 3}, GPU])
def test_free_capacity_is_promised_to_one_growing_replacement(growth):
    with_gpu = node("b", description__resources__generic=[{"kind": "gpu", "count": 1}])
    old = [task(name, "b", of=name) for name in "xy"]
    first, second = (task(f"new {name}", of=name, replaces=name, **growth) for name in "xy")
    assert outlooks(with_gpu, *old, first, second, first) == ["x", "" if growth else "y", "x"]
    assert outlooks(with_gpu, *old, changed(first, **STOPPED), second) == ["x", "y"]


STABLE = {"spec__networks": [{"driver_options": {"stable-address": "true"}}]}
FULL = {"status__error": "the network is full"}


@pytest.mark.parametrize(
    ("fields", "waits"),
    [
        ({}, False),
        (STABLE, True),
        (STABLE | PENDING, False),
        (STABLE | {"standby": False}, False),
        (FULL, True),
        (FULL | {"replaces": ""}, False),
        (FULL | {"spec__networks": [{"target": "other"}]}, False),
        (FULL | {"endpoint__spec__ports": [{"target_port": 80}]}, False),
    ],
)
def test_a_standby_task_waits_for_addresses_that_its_predecessor_has(fields, waits):
    new = task("new", **NEW | {"standby": True, "replaces": "old"} | fields)
    assert waits_for_addresses(new, store_of(task("old", "a"), new)) == waits


def test_a_replacement_that_is_placed_before_it_is_stored_uses_up_the_reservation():
    old, new = task("old", "a", cpus=1, **FAILED), task("new", cpus=1)
    view = view_of(node("a"), old)
    reservations, info = SlotReservations(view.nodes, view.tables), view.nodes.nodes["a"]
    reservations.note(old)
    with reservations.opened_for([new]):
        view.nodes.assume(new.id, info, view.demand_of(new))
    assert info.cpu == 3 * CPU


def test_a_port_is_kept_on_a_node_that_has_shrunk():
    old = task("old", "a", **HOST_PORT, **FAILED)
    view = view_of(node("a"), task("db", "a", of="db", cpus=5, gib=5), old)
    SlotReservations(view.nodes, view.tables).note(old)
    assert view.nodes.nodes["a"].ports
