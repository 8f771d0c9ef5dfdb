"""The score of a node (docs/reference/placement.md)."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.manager.eligibility.affinity import Affinities
from flota.manager.eligibility.demand import Demand, version_of
from flota.manager.eligibility.failures import FAILURES_COUNT_FOR
from flota.manager.eligibility.filters import refusals
from flota.manager.scheduler.placement import Group
from flota.manager.scheduler.priority import Priorities
from flota.manager.scheduler.shared_fate import ABOVE_TOLERANCE, SharedFate
from flota.manager.store import Store
from flota.manager.store.memory_usage import MemoryUsage
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.scheduler.cluster import GIB, SchedulerNodes, node
from tests.unit.manager.scheduler.objects import FLAPPING, changed

MIB = 1 << 20
ZONE = ("node.labels.zone",)
VERSION = version_of(Task())


def fail(cluster, on, count=1, *, ran=1, lost=False, **fields):
    for number in range(count):
        task = Task(id=f"{on}{number}", service_id="web", slot=1, node_id=on, **fields)
        task.status.state, task.status.lost = TaskState.TASK_STATE_FAILED, lost
        task.status.applied_at.seconds, task.running_since.seconds = 100, 100 - ran
        cluster.set.put_task(task)


def measure(cluster, **services):
    usage = MemoryUsage()
    usage.report("", 0, 0, services.items(), 0)
    cluster.set.put_usage(usage)


def best(cluster, now=100, **demand):
    return cluster.placement.best(Group(Demand(**{"service_id": "web", "version": VERSION} | demand), ["new"]), now).id


def test_one_early_failure_outranks_the_spread_for_five_minutes_and_one_version():
    cluster = SchedulerNodes(node("bad", zone="east"), node("good", zone="west"))
    cluster.put("good", 10)
    fail(cluster, "bad")
    cluster.set.failures.purge(100 + FAILURES_COUNT_FOR)
    assert best(cluster, 100 + FAILURES_COUNT_FOR) == best(cluster, preferences=ZONE) == "good"
    assert best(cluster, version=2) == best(cluster, 101 + FAILURES_COUNT_FOR) == "bad"
    cluster.set.failures.purge(101 + FAILURES_COUNT_FOR)
    assert best(cluster) == "bad"


@pytest.mark.parametrize("fields", [{"interrupted": True}, {"lost": True}, {"kind": Task.KIND_RUN, "one_off": {}}])
def test_unwanted_lost_and_one_off_tasks_are_no_failures_of_their_node(fields):
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("b", service="other")
    fail(cluster, "a", 5, **fields)
    assert best(cluster) == "a"


def test_one_crash_of_a_stable_task_outranks_the_load_and_a_second_the_spread():
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("b", 5, service="other")
    fail(cluster, "a", ran=60)
    assert best(cluster) == "b"
    cluster.put("b")
    assert best(cluster) == "a"
    fail(cluster, "a", 2, ran=60)
    assert best(cluster) == "b"


@pytest.mark.parametrize(("failures", "expected"), [(4, "a"), (5, "b")])
def test_a_service_that_fails_everywhere_stays_spread_unless_one_node_stands_out(failures, expected):
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("b")
    fail(cluster, "b", 2)
    fail(cluster, "a", failures)
    assert best(cluster) == expected


@pytest.mark.parametrize("preferences", [(), ZONE])
def test_single_replicas_fill_nodes_in_proportion_to_their_size(preferences):
    cluster = SchedulerNodes(
        node("a", memory=2, zone="a"), node("b", memory=4, zone="b"), node("c", memory=6, zone="c")
    )
    for number in range(12):
        cluster.place(service_id=f"s{number}", preferences=preferences, is_single=True)
    assert [info.active for info in cluster.set.nodes.values()] == [2, 4, 6]


@pytest.mark.parametrize(
    ("demand", "seen", "expected"),
    [
        ({}, {}, "a"),
        ({}, {"db": GIB}, "b"),
        ({"memory_limit": GIB}, {}, "b"),
        ({"memory_limit": GIB}, {"db": MIB}, "a"),
        ({"memory": GIB}, {"db": MIB}, "b"),
        ({"cpu": 10**9}, {}, "b"),
    ],
)
def test_a_task_counts_by_its_usage_else_by_its_limit_and_at_least_by_its_reservation(demand, seen, expected):
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("a", service="db", **demand)
    cluster.put("b", 3, service="small")
    measure(cluster, **seen)
    assert best(cluster) == expected
    cluster.set.release("t1")
    measure(cluster, db=2 * GIB)
    info = cluster.set.nodes["a"]
    assert (info.expected, info.seen, info.reserved_cpu) == (0, 0, 0)


def test_a_node_without_the_measured_memory_comes_last_but_leaves_no_task_pending():
    cluster = SchedulerNodes(node("small", memory=1), node("large"))
    cluster.put("large")
    assert best(cluster, memory_limit=2 * GIB) == "small"
    measure(cluster, web=GIB)
    assert best(cluster) == "small"
    measure(cluster, web=2 * GIB)
    assert best(cluster) == "large"
    scorer = cluster.placement.scorer(Demand("web"), 0)
    assert [scorer.drawbacks(info) for info in cluster.set.nodes.values()] == [["too little free memory"], []]
    assert not cluster.place(20).unplaced


@pytest.mark.parametrize(("available", "expected"), [(8 * GIB - 900 * MIB, "a"), (2 * GIB, "b")])
def test_memory_that_other_programs_use_counts_but_its_noise_does_not(available, expected):
    cluster, usage = SchedulerNodes(node("a"), node("b")), MemoryUsage()
    cluster.put("b", service="other")
    usage.report("a", 16 * GIB, available, [], 0)
    usage.report("b", 16 * GIB, 8 * GIB + MIB, [], 0)
    cluster.set.put_usage(usage)
    assert best(cluster) == expected


def test_a_node_that_is_too_small_is_worse_than_one_with_failures():
    cluster = SchedulerNodes(node("small", memory=1), node("large"))
    measure(cluster, web=2 * GIB)
    fail(cluster, "large", 5)
    assert best(cluster) == "large"


def test_an_unmeasured_task_does_not_move_to_a_node_below_its_limit():
    cluster = SchedulerNodes(node("small", memory=1), node("large"))
    cluster.put("large")
    group = Group(Demand("web", memory_limit=2 * GIB), ["new"], {"new": "large"})
    assert cluster.placement.best(group, 0).id == "large"


def test_a_limit_above_every_nodes_memory_does_not_keep_a_task_where_it_fails():
    cluster = SchedulerNodes(node("bad", memory=1), node("good", memory=1))
    cluster.put("good")
    fail(cluster, "bad")
    group = Group(Demand("web", VERSION, memory_limit=2 * GIB), ["new"], {"new": "bad"})
    assert cluster.placement.best(group, 100).id == "good"


@pytest.mark.parametrize(("tasks_on_b", "preferences", "expected"), [(12, (), "c"), (12, ZONE, "b"), (20, ZONE, "c")])
def test_a_single_replica_avoids_the_others_unless_a_node_gets_too_full(tasks_on_b, preferences, expected):
    cluster = SchedulerNodes(node("a", zone="x"), node("b", zone="y"), node("c", zone="x"))
    for name, count in (("a", 9), ("b", tasks_on_b), ("c", 11)):
        cluster.put(name, count, service="replicated")
    cluster.put("a", service="single")
    assert best(cluster, preferences=preferences) == "a"
    assert best(cluster, preferences=preferences, is_single=True) == expected
    scores = list(map(cluster.placement.scorer(Demand("web", is_single=True), 0).score, cluster.set.nodes.values()))
    cluster.put(expected)
    scorer = cluster.placement.scorer(Demand("web", is_single=True), 0)
    scorer.suppose(expected, -1)
    assert list(map(scorer.score, cluster.set.nodes.values())) == scores


@pytest.mark.parametrize(("size", "expected"), [({"cpu": 10**8}, "b"), ({"memory_limit": 1400 * MIB}, "a")])
def test_single_replicas_also_avoid_each_other_if_cpus_decide_the_load_but_overfill_no_node(size, expected):
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("a", 9, service="replicated", **size)
    cluster.put("b", 11, service="replicated", **size)
    cluster.put("a", service="single", **size)
    assert best(cluster, is_single=True, **size) == expected


def test_tasks_spread_over_engine_labels_and_ignore_other_descriptors():
    nodes = [node(name) for name in "abc"]
    nodes[0].description.engine.labels["zone"] = "x"
    cluster = SchedulerNodes(*nodes)
    cluster.place(4, preferences=("node.id", "engine.labels.zone"))
    assert cluster.on() == {"a": 2, "b": 1, "c": 1}


def test_a_service_that_was_only_scored_can_be_measured():
    cluster = SchedulerNodes(node("small", memory=1), node("large"))
    cluster.put("large", 20, service="other")
    assert best(cluster) == "small"
    measure(cluster, web=2 * GIB)
    assert best(cluster) == "large"


def test_a_single_replica_that_must_leave_its_node_counts_for_the_mean_load_of_the_others():
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("a")
    scorer = cluster.placement.scorer(Demand("web", constraints=("node.id==b",), is_single=True), 0)
    assert scorer.score(cluster.set.nodes["b"]).singles == (0,)


def test_each_fitting_node_is_counted_once_for_the_decision_log():
    placed = SchedulerNodes(*map(node, "abc")).place(4).placed
    assert [why for *_, why in placed] == [(3, 0, 0)] * 3 + [(3, 1, 1)]


def test_binpacking_also_goes_by_reserved_memory():
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("a", 2, service="small")
    cluster.put("b", service="db", memory=GIB)
    assert best(cluster, memory=GIB, binpack=True) == "b"


def test_a_task_that_replaces_another_on_a_full_node_needs_no_more_memory():
    cluster = SchedulerNodes(node("a", memory=1))
    cluster.put("a", 2)
    measure(cluster, web=GIB)
    cluster.set.note_leaving("t1", True)
    assert not cluster.placement.scorer(Demand("web"), 0).drawbacks(cluster.set.nodes["a"])


def test_one_large_replica_does_not_make_the_nodes_of_the_small_ones_full():
    cluster, usage = SchedulerNodes(node("small", memory=2), node("large")), MemoryUsage()
    for name, used in (("small", 100 * MIB), ("large", 3 * GIB)):
        cluster.put(name, service="agent")
        usage.report(name, 0, 0, [("agent", used), ("web", 32 * MIB)], 0)
    cluster.set.put_usage(usage)
    cluster.place(4)
    assert cluster.on() == {"small": 2, "large": 2}


def test_with_limited_restart_attempts_a_late_failure_counts_fully():
    cluster, spec = SchedulerNodes(node("a"), node("b")), {"restart": {"max_attempts": 1}}
    cluster.put("b")
    fail(cluster, "a", ran=60, spec=spec)
    assert best(cluster, version=version_of(Task(spec=spec))) == "b"


def test_a_services_peak_counts_for_five_to_ten_minutes():
    usage, seen = MemoryUsage(), []
    for now, used in ((0, 2 * GIB), (1, GIB), (300, GIB), (600, GIB + MIB)):
        usage.report("a", 0, 0, [("web", used)], now)
        seen.append(usage.of_service("web"))
    assert seen == [2 * GIB, 2 * GIB, 2 * GIB, GIB]


@pytest.mark.parametrize("name", "abcd")
def test_in_a_forced_update_the_former_node_wins_a_tie(name):
    cluster = SchedulerNodes(*map(node, "abcd"))
    cluster.put(name)
    cluster.set.note_leaving("t1", True)
    assert cluster.placement.best(Group(Demand("web"), ["new"], {"new": name}, afresh=True), 0).id == name


def test_of_tasks_that_are_updated_together_only_those_move_that_improve_the_spread():
    cluster = SchedulerNodes(*map(node, "abc"))
    former = {"1": "a", "2": "a", "3": "b"}
    outcome = cluster.placement.place([Group(Demand("web"), list(former), former)], 0)
    assert {task_id: info.id for task_id, info, *_ in outcome.placed} == {"1": "a", "2": "c", "3": "b"}


def test_only_one_task_of_a_service_with_nothing_running_precedes_spare_replicas():
    cluster = SchedulerNodes(node("a"))
    cluster.put("a")
    slots = [("web", 2), ("api", 1), ("api", 2), ("agent", 0)]
    web, first, second, agent = tasks = [Task(service_id=name, slot=slot) for name, slot in slots]
    assert Priorities(cluster.set, Store()).split(tasks) == ([agent], [first], [web, second])


def test_only_services_on_a_circle_of_affinities_are_circular():
    affinities = Affinities(SchedulerNodes().set)
    for name, followed in ("ab", "bc", "ca", "da", "ee"):
        placement = {"constraints": [f"service.{followed}==same-node"]}
        affinities.note(Service(id=name, spec={"annotations": {"name": name}, "task": {"placement": placement}}))
    assert list(filter(affinities.is_circular, "abcde")) == ["a", "b", "c"]


@given(st.randoms(use_true_random=True))
def test_each_task_of_a_group_gets_the_fitting_node_with_the_best_score(rng):
    names = "abcdefg"[: rng.randint(1, 7)]
    nodes = [
        node(name, rng.randint(1, 4), rng.randint(1, 4), zone=rng.choice("xy"), rack=rng.choice("xy")) for name in names
    ]
    fast, slow = SchedulerNodes(*nodes), SchedulerNodes(*nodes)
    failing, seen = rng.choices(names, k=rng.randint(0, 2)), rng.choice([0, GIB, 2 * GIB])
    for cluster in (fast, slow):
        measure(cluster, web=seen)
        for name in failing:
            fail(cluster, name)
    for number in range(4):
        preferences = (*ZONE, "node.labels.rack")[: rng.randint(0, 2)]
        cpu = rng.choice([0, 10**9])
        demand = Demand(
            rng.choice(["web", "db"]), VERSION, cpu, preferences=preferences, binpack=bool(cpu) and number == 2
        )
        task_ids = [f"{number}.{slot}" for slot in range(rng.randint(1, 6))]
        demand = replace(demand, is_single=len(task_ids) == 1)
        for task_id, chosen, *_ in fast.placement.place([Group(demand, task_ids)], 100).placed:
            scorer = slow.placement.scorer(demand, 100)
            scores = {
                id: scorer.score(info) for id, info in slow.set.nodes.items() if not refusals(demand, info, slow.set)
            }
            assert scores[chosen.id] == min(scores.values())
            slow.set.assume(task_id, slow.set.nodes[chosen.id], demand)


def test_supposed_tasks_score_like_real_ones():
    def scorer_with(**counts):
        cluster = SchedulerNodes(node("a", zone="x"), node("b", zone="y"))
        for name, count in counts.items():
            cluster.put(name, count, cpu=10**9)
        return cluster.placement.scorer(Demand("web", cpu=10**9, preferences=ZONE), 0), *cluster.set.nodes.values()

    supposing, a, b = scorer_with(a=1)
    supposing.suppose_only({"b": 2})
    assert supposing.score_in_place(b) == (0, (1,), 1, 0, (), 2 / 8, 1)
    real, *infos = scorer_with(b=2)
    assert [supposing.score(a), supposing.score(b)] == list(map(real.score, infos))


def test_the_load_includes_other_programs_and_the_latest_size_of_each_service():
    cluster, usage = SchedulerNodes(node("a", memory=8), node("b")), MemoryUsage()
    cluster.put("a")
    measure(cluster, web=2 * GIB)
    usage.report("a", 8 * GIB, 3 * GIB, [("web", GIB)], 0)
    usage.report("b", GIB, GIB, [], 0)
    cluster.set.put_usage(usage)
    cluster.set.put_node(node("a", memory=8))
    info = cluster.set.nodes["a"]
    assert info.unused_memory == 3 * GIB
    assert [cluster.placement.scorer(Demand("web", memory=gib * GIB), 0).load(info, 1) for gib in (0, 2)] == [0.75, 1]


def test_an_unreliable_connection_adds_to_the_failures_of_a_node():
    cluster = SchedulerNodes(changed(node("a"), **FLAPPING), node("b"))
    fail(cluster, "a", 2)
    assert cluster.placement.scorer(Demand("web", VERSION), 100).score(cluster.set.nodes["a"]).penalty == 3


@pytest.mark.parametrize("binpack", [False, True])
def test_a_node_that_reports_no_resources_takes_tasks(binpack):
    assert best(SchedulerNodes(node("a", 0, 0)), is_single=True, binpack=binpack) == "a"


@pytest.mark.parametrize("name", "ab")
def test_binpacking_prefers_reserved_cpus_to_many_tasks(name):
    cluster = SchedulerNodes(node("a"), node("b"), node("c"))
    cluster.put("c", 2, service="small")
    cluster.put(name, service="db", cpu=10**9)
    assert best(cluster, cpu=10**9, binpack=True) == name


@pytest.mark.parametrize("anchors", [set(), {"a"}])
def test_a_former_node_is_preferred_only_for_the_task_that_was_there(anchors):
    cluster = SchedulerNodes(node("a"), node("b"))
    cluster.put("a", 3, service="other")
    cluster.put("b")
    cluster.placement.place([Group(Demand("web"), ["1", "2"], {"1": "a", "2": "gone"}, anchors=anchors)], 0)
    assert cluster.on() == {"a": 1, "b": 2}


def test_a_task_stays_on_a_node_below_its_limit():
    group = Group(Demand("web", memory_limit=2 * GIB), ["new"], {"new": "small"})
    assert SchedulerNodes(node("small", memory=1), node("large")).placement.best(group, 0).id == "small"


def test_a_task_without_a_cpu_reservation_fits_a_node_whose_cpus_are_overcommitted():
    nodes = SchedulerNodes(node("a", cpus=1))
    nodes.put("a", service="db", cpu=2 * 10**9)
    nodes.place(memory=MIB)
    assert nodes.on() == {"a": 1}


def test_the_tolerated_load_counts_a_single_replica_once_whether_or_not_it_has_a_node():
    nodes, demand = SchedulerNodes(node("a", cpus=2), node("b", cpus=2)), Demand("web", 1, cpu=10**9)
    for placed in (0, 1):
        nodes.put("a", placed, cpu=demand.cpu)
        fate = SharedFate(nodes.set, nodes.placement.scorer(demand, 0).candidates, demand, 0)
        assert [fate.term(nodes.set.nodes["b"], load) for load in (0.29, 0.31)] == [(0,), ABOVE_TOLERANCE]
