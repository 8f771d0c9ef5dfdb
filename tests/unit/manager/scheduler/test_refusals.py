"""Why a node refuses a task, in the words that users see."""

from dataclasses import replace

import pytest

from flota.manager.eligibility.demand import Binding, Demand
from flota.manager.eligibility.filters import explain, refusals
from flota.manager.scheduler.flapping import avoided_by, avoiding
from flota.specs.limits import ALL_OF_NODE
from flota.v1.objects_pb2 import Task
from tests.unit.manager.scheduler.cluster import GIB
from tests.unit.manager.scheduler.objects import (
    BEFORE_REBOOT,
    CPU,
    DOWN,
    DRAINED,
    FLAPPING,
    HOST_PORT,
    PRESSURE,
    SHUTTING_DOWN,
    UNWANTED,
    node,
    task,
    view_of,
)

LOST = task("lost", "a", set_aside={}, **UNWANTED)
HOME = Binding("data", ("a",), ("a",))


def reasons(view, **fields):
    demand, info = Demand("web", **fields), view.nodes.nodes["a"]
    return "; ".join(refusal.reason(demand, info, view.nodes) for refusal in refusals(demand, info, view.nodes))


@pytest.mark.parametrize(
    ("fields", "tasks", "reason", "is_waived_for_a_volume"),
    [
        (DRAINED, [], "its availability is drain", True),
        (PRESSURE, [], "it is about to run out of disk space", True),
        (BEFORE_REBOOT, [], "it is about to be rebooted", True),
        (SHUTTING_DOWN, [], "its machine is shutting down", False),
        ({}, [LOST], "it has just returned, and its tasks are being accounted for", False),
        (DOWN, [], "it is down", False),
        (DOWN | SHUTTING_DOWN | BEFORE_REBOOT, [LOST], "it is down", False),
    ],
)
def test_a_node_that_takes_no_tasks(fields, tasks, reason, is_waived_for_a_volume):
    view = view_of(node("a", **fields), *tasks)
    assert reasons(view) == reason
    assert reasons(view, despite_drain=True) == ("" if is_waived_for_a_volume else reason)


@pytest.mark.parametrize(
    ("used", "demand", "reason"),
    [
        ({"gib": 5}, {"cpu": CPU}, ""),
        ({"cpus": 5}, {"memory": GIB}, ""),
        ({"gib": 5}, {"cpu": 5 * CPU, "generic": (("gpu", 1),)}, "5 CPUs are asked for, 4 are free"),
        ({"cpus": 5}, {"memory": 5 * GIB}, "5GiB are asked for, 4GiB are free"),
        ({}, {"cpu": CPU, "memory": GIB, "generic": (("gpu", 2),)}, "asked for are 2 gpu"),
        ({}, {"generic": (("tpu", ALL_OF_NODE),)}, "asked for are all tpu of one node, none of them in use"),
        (HOST_PORT, {"ports": ((0, 80), (0, 81))}, "in use: 80"),
        ({}, {"apart": ("db",)}, "a service it avoids has tasks there"),
        ({}, {"apart": ("api",), "near": ("cache",)}, "the service it wants to be beside has no task there"),
        ({}, {"volumes": ("logs", "new")}, "volume logs is on b"),
        ({}, {"homes": (HOME, Binding("/srv", ("b",), ("b",)))}, "bind source /srv is on b"),
        ({}, {"homes": (replace(HOME, held=True),)}, "its volume is being moved"),
    ],
)
def test_only_what_is_missing_is_named(used, demand, reason):
    with_gpu = node("a", description__resources__generic=[{"kind": "gpu", "count": 1}])
    view = view_of(with_gpu, node("b", description__volumes=[{"name": "logs"}]), task("db", "a", of="db", **used))
    assert reasons(view, **demand) == reason


@pytest.mark.parametrize(
    ("home", "demand", "ending"),
    [
        (HOME, {}, " on a"),
        (HOME, {"cpu": 5 * CPU}, " on a: 5 CPUs are asked for, 4 are free"),
        (HOME, {"constraints": ("node.id==b",)}, " on a: it does not fulfil node.id==b"),
        (replace(HOME, obstacle="it is lost"), {}, " on a: it is lost"),
        (replace(HOME, node_ids=("gone",)), {}, " on a: that node was removed"),
    ],
)
def test_a_task_says_why_it_waits_for_its_volume(home, demand, ending):
    nodes = view_of(node("a")).nodes
    assert explain(Demand(homes=(home,), **demand), [], nodes) == f"waits for volume data{ending}; no suitable node"
    assert explain(Demand(homes=(replace(home, moves_to="b"),)), [], nodes).endswith(" to b")


def test_the_default_maximum_does_not_bind_global_services_or_those_with_their_own():
    view = view_of(node("a"))
    for number in range(500):
        view.nodes.assume(str(number), view.nodes.nodes["a"], Demand("web"))
    assert "500 of its replicas" in reasons(view)
    assert reasons(view, max_replicas=501) == reasons(view, is_global=True) == ""
    assert reasons(view, despite_default_maximum=True) == ""


@pytest.mark.parametrize(
    ("fields", "former", "avoided"),
    [
        ({"standby": True}, {}, {"b"}),
        ({"on_trial": True}, FLAPPING, {"b"}),
        ({"standby": True, "moves": True}, {}, {"b"}),
        ({"standby": True, "moves": True, "former_node_id": "gone"}, {}, {"b"}),
        ({"standby": True, "moves": True}, FLAPPING, set()),
        ({"standby": True, "moves": True}, SHUTTING_DOWN, set()),
        ({"standby": True, "node_id": "b"}, {}, set()),
        ({"on_trial": True, "kind": Task.KIND_CANARY}, {}, set()),
        ({}, {}, set()),
    ],
)
def test_only_a_task_that_can_wait_avoids_flapping_nodes(fields, former, avoided):
    view = view_of(node("a", **former), node("b", **FLAPPING), node("c"), node("d"))
    found = avoided_by(task("new", **{"former_node_id": "a"} | fields), view.nodes, view.tables, 0)
    assert avoiding(Demand(), found).avoided == avoided
    assert not avoiding(Demand(homes=(HOME,)), found).avoided


def test_no_node_is_avoided_if_most_are_flapping_or_once_it_is_stable():
    assert not view_of(node("a", **FLAPPING), node("b", **FLAPPING), node("c")).nodes.flapping(0)
    assert not view_of(node("a", **FLAPPING)).nodes.flapping(1 << 33)
    assert view_of(node("a")).nodes.next_stable is None


@pytest.mark.parametrize(("constraints", "names"), [((), "a, b, c and 1 more"), (("node.id==b",), "b")])
def test_a_pending_task_names_the_full_disks_that_keep_it_waiting(constraints, names):
    nodes = view_of(*(node(name, **PRESSURE) for name in "abcd"), node("e", **PRESSURE | DRAINED)).nodes
    assert explain(Demand(constraints=constraints), nodes.nodes.values(), nodes) == (
        f"no suitable node (5 nodes not available for new tasks; not enough disk space on {names})"
    )


@pytest.mark.parametrize(
    ("used", "reason"),
    [
        ({"cpus": 5, "gib": 3}, "1 CPUs are asked for, 0 are free"),
        ({"cpus": 3, "gib": 5}, "1GiB are asked for, 0B are free"),
    ],
)
def test_an_overcommitted_resource_has_nothing_free_and_an_exact_fit_is_not_named(used, reason):
    assert reasons(view_of(node("a"), task("db", "a", of="db", **used)), cpu=CPU, memory=GIB) == reason


def test_up_to_half_of_the_nodes_are_avoided():
    for stable, flapping in (("", "a"), ("cd", "ab")):
        view = view_of(*map(node, stable), *(node(name, **FLAPPING) for name in flapping))
        assert view.nodes.flapping(0) == set(flapping)
