"""The scheduler's placement rules (docs/reference/services.md, "Scheduling")."""

import pytest
from google.protobuf import text_format
from hypothesis import given
from hypothesis import strategies as st

from flota.manager.eligibility.demand import BINPACK, SPREAD, Demand
from flota.manager.eligibility.filters import FILTERS, explain, refusals
from flota.manager.scheduler.placement import Group
from flota.specs.constraints import ConstraintError, node_fits, parse
from flota.specs.limits import ALL_OF_NODE
from flota.specs.networks.network_devices import MAX_DEVICES, has_device, reported
from flota.v1.objects_pb2 import Cluster as StoredCluster
from flota.v1.objects_pb2 import Network, Node, Task
from flota.v1.types_pb2 import NodeAvailability, NodePressure, NodeRole, NodeState, NodeTunnels
from tests.unit.manager.scheduler.cluster import GIB, SchedulerNodes, node

# Filters.


def test_the_filters_run_in_the_documented_order() -> None:
    assert [one.name for one in FILTERS] == [
        "ready", "resources", "constraints", "platform", "host ports", "max replicas", "affinity", "volumes",
        "network policy", "network devices", "tunnels", "steady", "reserved",
        "default max replicas",
    ]  # fmt: skip


def test_only_nodes_that_are_ready_and_active_are_used() -> None:
    down, paused, drained = node("down"), node("paused"), node("drained")
    down.status.state = NodeState.NODE_STATE_DOWN
    paused.spec.availability = NodeAvailability.NODE_AVAILABILITY_PAUSE
    drained.spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
    cluster = SchedulerNodes(down, paused, drained, node("good"))
    cluster.place(4)
    assert cluster.on() == {"good": 4}


def test_a_node_under_resource_pressure_gets_no_new_tasks() -> None:
    full = node("full")
    full.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    cluster = SchedulerNodes(full, node("good"))
    cluster.place(4)
    assert cluster.on() == {"good": 4}
    demand, info = Demand(service_id="web"), cluster.set.nodes["full"]
    assert [(one.name, one.reason(demand, info, cluster.set)) for one in refusals(demand, info, cluster.set)] == [
        ("ready", "it is about to run out of disk space")
    ]


def test_only_a_task_that_ignores_pressure_is_placed_on_a_full_node() -> None:
    full = node("full")
    full.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    cluster = SchedulerNodes(full)
    assert [len(cluster.place(1, despite_pressure=one).placed) for one in (False, True, False)] == [0, 1, 0]


def test_reservations_never_exceed_a_nodes_capacity() -> None:
    cluster = SchedulerNodes(node("a", cpus=2), node("b", cpus=1))
    outcome = cluster.place(4, cpu=10**9)
    assert cluster.on() == {"a": 2, "b": 1}
    assert [why for _, why in outcome.unplaced] == ["no suitable node (insufficient resources on 2 nodes)"]
    assert cluster.place(1, memory=17 * GIB).unplaced


def test_the_system_reserve_is_not_available_to_tasks() -> None:
    small = node("a", memory=4)
    small.description.system_reserve_bytes = 1
    assert len(SchedulerNodes(small).place(4, memory=GIB).placed) == 3


@pytest.mark.parametrize("demand", [{}, {"memory": 1}, {"binpack": True, "memory": 1}, {"apart": ("db",)}])
def test_max_replicas_per_node_defaults_to_500(demand: dict[str, object]) -> None:
    cluster = SchedulerNodes(node("a"), node("b"))
    for count in (1001, 1):
        assert [why for _, why in cluster.place(count, **demand).unplaced] == [
            "no suitable node (2 nodes have 500 of its replicas, the default of --replicas-max-per-node)"
        ]
    cluster.place(10, max_replicas=502, **demand)
    assert cluster.on() == {"a": 502, "b": 502}


def test_generic_resources_are_counted_or_named() -> None:
    counted, named = node("counted"), node("named")
    counted.description.resources.generic.add(kind="gpu", count=2)
    for name in ("g1", "g2", "g3"):
        named.description.resources.generic.add(kind="gpu", name=name)
    cluster = SchedulerNodes(counted, named)
    outcome = cluster.place(3, generic=(("gpu", 2),))
    assert cluster.on() == {"counted": 1, "named": 1}
    given_ = {info.id: [(each.name, each.count) for each in generic] for _, info, generic, _ in outcome.placed}
    assert given_ == {"counted": [("", 2)], "named": [("g1", 0), ("g2", 0)]}
    assert len(outcome.unplaced) == 1


def test_requesting_all_of_a_generic_resource_needs_a_node_where_none_is_in_use() -> None:
    counted, named, none = node("counted"), node("named"), node("none")
    counted.description.resources.generic.add(kind="gpu", count=2)
    for name in ("g1", "g2", "g3"):
        named.description.resources.generic.add(kind="gpu", name=name)
    cluster = SchedulerNodes(counted, named, none)
    cluster.place(1, service_id="one", generic=(("gpu", 1),), constraints=("node.id==named",))
    outcome = cluster.place(2, generic=(("gpu", ALL_OF_NODE),))
    assert [(info.id, generic[0].count) for _, info, generic, _ in outcome.placed] == [("counted", 2)]
    assert [why for _, why in outcome.unplaced] == ["no suitable node (insufficient resources on 3 nodes)"]


def test_a_host_port_is_used_once_on_a_node() -> None:
    cluster = SchedulerNodes(node("a"), node("b"))
    outcome = cluster.place(3, ports=((0, 8080),))
    assert cluster.on() == {"a": 1, "b": 1}
    assert outcome.unplaced[0][1] == "no suitable node (host-mode port already in use on 2 nodes)"
    # The same port number with another protocol does not conflict.
    assert not cluster.place(2, service_id="dns", ports=((1, 8080),)).unplaced


def test_max_replicas_per_node() -> None:
    cluster = SchedulerNodes(node("a"), node("b"))
    outcome = cluster.place(5, max_replicas=2)
    assert cluster.on() == {"a": 2, "b": 2}
    assert outcome.unplaced[0][1] == "no suitable node (max replicas per node limit exceed)"


@pytest.mark.parametrize(
    ("platforms", "fits"),
    [
        ((), True), ((("linux", "amd64"),), True), ((("linux", "x86_64"),), True), ((("", ""),), True),
        ((("linux", "386"),), True), ((("linux", "arm"),), False), ((("linux", "arm64"),), False),
        ((("windows", "amd64"),), False),
        ((("linux", "arm64"), ("linux", "amd64")), True),
    ],
)  # fmt: skip
def test_a_node_must_match_one_of_the_images_platforms(platforms: tuple[tuple[str, str], ...], fits: bool) -> None:
    assert bool(SchedulerNodes(node("a")).place(platforms=platforms).placed) == fits


def test_explain_counts_each_nodes_first_refusal_and_sorts_by_frequency() -> None:
    down = node("down")
    down.status.state = NodeState.NODE_STATE_DOWN
    cluster = SchedulerNodes(down, node("a", cpus=1), node("b", cpus=1), node("c", zone="east"))
    demand = Demand(service_id="web", cpu=2 * 10**9, constraints=("node.labels.zone==west",))
    assert explain(demand, cluster.set.nodes.values(), cluster.set) == (
        "no suitable node (insufficient resources on 2 nodes; 1 node not available for new tasks; "
        "scheduling constraints not satisfied on 1 node)"
    )


def test_every_refusal_of_a_node_has_its_reason() -> None:
    cluster = SchedulerNodes(node("a", cpus=1, zone="east"))
    demand = Demand(service_id="web", cpu=2 * 10**9, constraints=("node.labels.zone==west", "node.role==worker"))
    info = cluster.set.nodes["a"]
    assert [(one.name, one.reason(demand, info, cluster.set)) for one in refusals(demand, info, cluster.set)] == [
        ("resources", "2 CPUs are asked for, 1 are free"), ("constraints", "node.labels.zone==west")
    ]  # fmt: skip


# Constraints.


@pytest.mark.parametrize(
    ("expression", "fits"),
    [
        ("node.id==w1", True), ("node.id!=w1", False), ("node.hostname == w1", True), ("NODE.HOSTNAME==W1", True),
        ("node.role==worker", True), ("node.role!=manager", True), ("node.platform.os==linux", True),
        ("node.platform.arch==amd64", True), ("node.platform.arch==x86_64", True), ("node.platform.arch==arm64", False),
        ("node.ip==10.1.2.3", True), ("node.ip==10.1.0.0/16", True), ("node.ip!=10.1.0.0/16", False),
        ("node.ip==10.2.0.0/16", False), ("node.labels.zone==East", True), ("node.labels.zone==ea*", False),
        ("node.labels.none==x", False), ("node.labels.none!=x", True), ("engine.labels.kernel==6", True),
        ("node.nosuch==x", False), ("service.db==same-node", True),
    ],
)  # fmt: skip
def test_constraints(expression: str, fits: bool) -> None:
    one = node("w1", zone="east")
    one.role = NodeRole.NODE_ROLE_WORKER
    one.status.address = "10.1.2.3"
    one.description.engine.labels["kernel"] = "6"
    assert node_fits([expression], one) == fits


@pytest.mark.parametrize("expression", ["node.role=worker", "x", "==x", "node.role==", "service.db==near"])
def test_malformed_constraints_are_refused(expression: str) -> None:
    with pytest.raises(ConstraintError, match="constraint"):
        parse(expression)


# Ranking.


def test_nodes_are_ranked_by_tasks_of_the_service_then_by_total_tasks() -> None:
    cluster = SchedulerNodes(node("a"), node("b"), node("c"))
    cluster.put("a", 1)
    cluster.put("b", 5, service="other")
    cluster.place(1)
    assert cluster.on() == {"a": 1, "c": 1}
    cluster.place(1)
    assert cluster.on() == {"a": 1, "b": 1, "c": 1}


# Spread preferences.


def test_tasks_are_spread_evenly_over_label_values_and_a_missing_label_is_one_value() -> None:
    cluster = SchedulerNodes(node("e1", zone="east"), node("e2", zone="east"), node("e3", zone="east"),
                      node("w1", zone="west"), node("n1"))  # fmt: skip
    cluster.place(9, preferences=("node.labels.zone",))
    assert cluster.on() == {"e1": 1, "e2": 1, "e3": 1, "w1": 3, "n1": 3}


def test_spread_preferences_are_applied_hierarchically() -> None:
    cluster = SchedulerNodes(node("a", zone="z1", rack="r1"), node("b", zone="z1", rack="r1"),
                      node("c", zone="z1", rack="r2"), node("d", zone="z2", rack="r3"))  # fmt: skip
    cluster.place(8, preferences=("node.labels.zone", "node.labels.rack"))
    assert cluster.on() == {"a": 1, "b": 1, "c": 2, "d": 4}


def test_spread_counts_tasks_on_paused_nodes_and_overflows_from_a_full_zone() -> None:
    paused = node("e1", zone="east")
    paused.spec.availability = NodeAvailability.NODE_AVAILABILITY_PAUSE
    cluster = SchedulerNodes(paused, node("e2", zone="east", cpus=1), node("w1", zone="west"))
    cluster.put("e1", 2)
    cluster.place(2, preferences=("node.labels.zone",), cpu=10**9)
    assert cluster.on() == {"e1": 2, "w1": 2}
    cluster.place(4, preferences=("node.labels.zone",), cpu=10**9)
    assert cluster.on() == {"e1": 2, "e2": 1, "w1": 5}


# Rules that Docker Swarm does not have.


def test_binpack_prefers_the_fullest_node_with_free_capacity() -> None:
    cluster = SchedulerNodes(node("a", cpus=4), node("b", cpus=4), node("c", cpus=4))
    cluster.put("b", 1, service="other", cpu=10**9)
    cluster.place(5, binpack=True, cpu=10**9)
    assert cluster.on()["b"] == 3
    assert sorted(cluster.on().values()) == [2, 3]


@pytest.mark.parametrize(
    ("spec", "packs"),
    [
        ("", False),
        ("resources { limits { nano_cpus: 1 } }", False),
        ("resources { reservations { nano_cpus: 1 } }", True),
        ("resources { reservations { memory_bytes: 1 } }", True),
        ("resources { reservations { generic { kind: 'gpu' count: 1 } } }", True),
        ("placement { max_replicas: 3 }", True),
    ],
)
def test_binpack_applies_only_to_tasks_with_reservations_or_max_replicas(spec: str, packs: bool) -> None:
    task = text_format.Parse(f"spec {{ {spec} }}", Task())
    assert Demand.of(task, BINPACK).binpack == packs
    task.spec.placement.strategy = BINPACK
    assert Demand.of(task, SPREAD).binpack == packs
    task.spec.placement.strategy = SPREAD
    assert not Demand.of(task, BINPACK).binpack


def with_devices(name: str, *devices: str) -> Node:
    made = node(name)
    made.description.network_devices.extend(devices)
    return made


def test_a_node_without_required_tunnels_takes_no_task_of_an_unencrypted_network() -> None:
    nodes = [node(name) for name in ("first", "bare", "keyed", "private")]
    for number, one in enumerate(nodes):
        one.meta.created_at.seconds, one.status.address = number, f"203.0.113.{number}"
    nodes[2].description.reach.key.port, nodes[3].status.address = 51822, "10.0.0.3"
    cluster, stored = SchedulerNodes(*nodes), StoredCluster()
    stored.spec.node_tunnels = NodeTunnels.NODE_TUNNELS_REQUIRED
    cluster.set.put_cluster(stored)
    cluster.place(4, service_id="secret")
    cluster.place(6, plain_networks=True)
    assert (len(cluster.on("secret")), cluster.on()) == (4, {"keyed": 6})
    [(_, why)] = cluster.place(plain_networks=True, constraints=("node.hostname==bare",)).unplaced
    assert "1 node lacks the required tunnels" in why

    stored.spec.node_tunnels = NodeTunnels.NODE_TUNNELS_OPTIONAL
    cluster.set.put_cluster(stored)
    cluster.place(6, plain_networks=True)
    assert cluster.on() == {"keyed": 6, "first": 2, "bare": 2, "private": 2}


@pytest.mark.parametrize("address", ["10.0.0.1", "203.0.113.1"], ids=["in the private network", "the oldest"])
@pytest.mark.parametrize(("busy", "expected"), [("bare", {"bare": 4}), ("far1", {"far1": 2, "far2": 2})])
def test_tasks_of_unencrypted_networks_prefer_the_connected_nodes_with_most_tasks(
    address: str, busy: str, expected
) -> None:
    nodes = [node(name) for name in ("bare", "far1", "far2")]
    for number, one in enumerate(nodes[1:], 2):
        one.meta.created_at.seconds, one.status.address = number, f"203.0.113.{number}"
        one.description.reach.key.port = 51822
    nodes[0].meta.created_at.seconds, nodes[0].status.address = 1, address
    cluster, stored = SchedulerNodes(*nodes), StoredCluster()
    stored.spec.node_tunnels = NodeTunnels.NODE_TUNNELS_REQUIRED
    cluster.set.put_cluster(stored)
    cluster.place(service_id="db", plain_networks=True, constraints=(f"node.hostname=={busy}",))
    cluster.place(4, plain_networks=True)
    assert cluster.on() == expected
    for name in ("bare", "far2"):
        cluster.place(service_id=name, plain_networks=True, constraints=(f"node.hostname=={name}",))
        assert cluster.on(name) == {name: 1}


@pytest.mark.parametrize(
    "text", ['allow_from: "api"', 'endpoint { spec { ports { publish_mode: PUBLISH_MODE_HOST allow: "10.0.0.0/8" } } }']
)
def test_a_task_with_a_network_policy_avoids_nodes_that_cannot_enforce_it(text: str) -> None:
    old, new = node("old"), node("new")
    new.description.enforces_policy = True
    cluster = SchedulerNodes(old, new)
    cluster.place(2, service_id="plain")
    cluster.place(2, policy=Demand.of(text_format.Parse(text, Task())).policy)
    assert cluster.on() == {"new": 2}


def test_macvlan_tasks_go_to_nodes_that_have_the_parent_device_or_report_no_devices() -> None:
    lan = Network(id="lan")
    lan.spec.driver.name, lan.spec.driver.options["parent"] = "macvlan", "eth1"
    task = text_format.Parse("spec { networks { target: 'lan' } networks { target: 'other' } }", Task())
    demand = Demand.of(task, SPREAD, {"lan": lan, "other": Network(id="other")}.get)
    assert demand.devices == ("eth1",)

    cluster = SchedulerNodes(with_devices("a", "eth0", "lo"), with_devices("b", "eth0", "eth1", "lo"), node("older"))
    cluster.place(4, devices=demand.devices)
    assert cluster.on() == {"b": 2, "older": 2}
    cluster = SchedulerNodes(with_devices("a", "eth0", "lo"), with_devices("b", "lo"))
    [(_, why)] = cluster.place(devices=demand.devices).unplaced
    assert why == "no suitable node (no device eth1 on 2 nodes)"
    [refusal] = refusals(demand, cluster.set.nodes["a"], cluster.set)
    assert refusal.reason(demand, cluster.set.nodes["a"], cluster.set) == (
        "it has no network device eth1, which leads to the LAN"
    )


@pytest.mark.parametrize(
    ("parent", "fits"),
    [
        ("eth0", True),
        ("eth0.20", True),
        ("eth1.20", False),
        ("eth0.4095", False),
        ("eth0.", False),
        ("bond0.7", True),
        ("bond0.7.20", True),
        ("veth12ab", True),
        ("veth12ab.20", True),
    ],
)
def test_a_vlan_needs_only_its_parent_device_and_veth_devices_are_assumed_to_exist(parent: str, fits: bool) -> None:
    assert has_device(reported(["eth0", "lo", "bond0.7", "veth999", "fl-abc"]), parent) == fits


def test_a_node_with_too_many_devices_reports_none() -> None:
    assert reported([f"vlan{number}" for number in range(MAX_DEVICES + 1)]) == []


def test_affinity_and_anti_affinity_are_checked_for_every_task_of_a_group() -> None:
    cluster = SchedulerNodes(node("a"), node("b"), node("c"))
    cluster.put("a", 1, service="db")
    cluster.place(4, apart=("db",))
    assert cluster.on() == {"b": 2, "c": 2}
    cluster.place(3, service_id="cache", near=("db",))
    assert cluster.on("cache") == {"a": 3}
    assert len(cluster.place(4, service_id="alone", apart=("alone",)).unplaced) == 1
    cluster.place(3, service_id="together", near=("together",))
    assert list(cluster.on("together").values()) == [3]


@given(
    cpus=st.lists(st.integers(0, 6), min_size=1, max_size=8),
    zones=st.lists(st.sampled_from(["east", "west", ""]), min_size=8, max_size=8),
    groups=st.lists(
        st.tuples(st.integers(1, 12), st.integers(0, 2), st.booleans(), st.booleans(), st.integers(0, 3)), max_size=6
    ),
)
def test_no_node_is_overcommitted_and_unplaced_tasks_fit_nowhere(
    cpus: list[int], zones: list[str], groups: list[tuple[int, int, bool, bool, int]]
) -> None:
    nodes = [node(f"n{at}", cpus=many, zone=zone) for at, (many, zone) in enumerate(zip(cpus, zones, strict=False))]
    cluster = SchedulerNodes(*nodes)
    for number, (count, cpu, spread, binpack, most) in enumerate(groups):
        demand = Demand(
            service_id=f"s{number}", version=1, cpu=cpu * 10**9, max_replicas=most, binpack=binpack,
            preferences=("node.labels.zone",) if spread else (),
        )  # fmt: skip
        ids = [f"s{number}.{at}" for at in range(count)]
        outcome = cluster.placement.place([Group(demand, ids)], 0.0)
        assert len(outcome.placed) + len(outcome.unplaced) == count
        assert all(info.cpu >= 0 for info in cluster.set.nodes.values())
        if outcome.unplaced:
            assert all(refusals(demand, info, cluster.set) for info in cluster.set.nodes.values())
        counts = cluster.on(f"s{number}")
        if not spread and not binpack and not cpu and not most:
            assert max(counts.values()) - min(counts[each.id] for each in nodes) <= 1
