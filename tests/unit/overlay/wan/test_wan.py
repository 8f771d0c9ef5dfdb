"""Tunnels between nodes: the leader's assignments, and the WireGuard settings that a node derives from them."""

import pytest

from flota.admin.doctor.node_tunnels import node_tunnels
from flota.manager.dispatcher.networks.wan_nodes import WanNodes
from flota.manager.dispatcher.sanitizing import described
from flota.overlay.wan.links import UNREACHABLE_TIMEOUT, Links, Seen, wan_mtu
from flota.specs.networks.node_reach import TUNNEL_RANGES, is_hidden, is_inside, open_address_of, tunnel_address_of
from flota.v1.objects_pb2 import Node, NodeDescription, NodeReach
from flota.v1.types_pb2 import NodeState, NodeTunnels, TunnelKey


def node(name, advertised, seen="", local="", *, direct=True, unreached=()):
    key = TunnelKey(public_key=name.encode().ljust(32), port=51822)
    local = local or advertised
    reach = NodeReach(
        key=key, local_address=local, translated=local != advertised, leads_to_managers=direct, unreached=unreached
    )
    made = Node(id=name, description=NodeDescription(data_path_address=advertised, reach=reach))
    made.description.subnets.append(f"{local.rpartition('.')[0]}.0/24")
    made.status.address, made.status.state = seen or advertised, NodeState.NODE_STATE_READY
    if name.startswith("m"):
        made.manager_status.address = f"{advertised}:2377"
    return made


PUBLIC = node("m1", "203.0.113.1")
CLOUD = [node(f"c{n}", f"203.0.113.{n}", local=f"172.16.0.{n}") for n in (2, 3)]
HOMES = [node(f"h{n}", "192.168.1.10", f"198.51.100.{n}") for n in (1, 2)]


class Leader:
    """A leader that tracks each node's view after it has received all incremental updates."""

    def __init__(self, *nodes, policy=NodeTunnels.NODE_TUNNELS_REQUIRED):
        self.held, self._touched = {}, []
        self.wan = WanNodes(lambda nodes, keys: self._touched.extend((n, key[1]) for key in keys for n in nodes))
        self.wan.set_policy(policy)
        for one in nodes:
            self.set(one)

    def set(self, one, removed=False):
        self.wan.set_node(one, removed)
        while self._touched:
            holder, other = self._touched.pop()
            held = self.held.setdefault(holder, {})
            held.pop(other, None)
            held.update({change.wan_node.id: change.wan_node for change in self.wan.update(holder, other)})
        for holder, held in self.held.items():
            assert held == {change.wan_node.id: change.wan_node for change in self.wan.complete(holder)}

    def relays(self):
        return {one.id for held in self.held.values() for one in held.values() if one.relay}


class WireGuard:
    """A node's links, and a model of the WireGuard device that they configure."""

    def __init__(self, leader, name):
        self.links, self.seen, self.endpoints = Links(), {}, {}
        self.links.follow(name, leader.held[name])

    def step(self, now, heard=(), endpoint=""):
        for key in (name.encode().ljust(32) for name in heard):
            self.seen[key] = Seen(self.seen[key].allowed, 0.0, self.seen[key].received + 1, endpoint)
        self.links.observe(self.seen, now)
        for one in self.links.settings(self.seen, now)[0]:
            old = self.seen.get(one.key, Seen())
            self.seen[one.key] = Seen(one.allowed, old.handshake_age, old.received)
            if one.endpoint:
                self.endpoints.setdefault(one.key.strip().decode(), []).append(one.endpoint.rpartition(":")[0])

    def is_direct(self, name):
        return f"{tunnel_address_of(name)}/32" in self.seen[name.encode().ljust(32)].allowed


@pytest.mark.parametrize(
    ("one", "inside", "hidden", "open_address"),
    [
        (node("w", "10.0.0.2"), True, False, ""),
        (node("m", "10.0.0.1"), True, False, "10.0.0.1"),
        (PUBLIC, False, False, "203.0.113.1"),
        (CLOUD[0], False, False, "203.0.113.2"),
        (HOMES[0], False, True, ""),
        pytest.param(node("w", "10.0.0.2", "10.0.0.200"), True, False, "", id="through a load balancer"),
        pytest.param(node("w", "100.64.0.2", "198.51.100.1", direct=False), True, False, "", id="data path in a VPN"),
        pytest.param(node("w", "100.64.0.2", "10.0.0.2", "10.0.0.2"), True, False, "", id="its VPN is not up yet"),
    ],
)
def test_nodes_are_classified_as_private_behind_nat_or_public(one, inside, hidden, open_address):
    assert (is_inside(one), is_hidden(one), open_address_of(one)) == (inside, hidden, open_address)


def test_a_swarm_on_one_private_network_has_no_tunnels():
    leader = Leader(node("m1", "10.0.0.1"), node("w1", "10.0.0.2"))
    assert not leader.held
    leader.set(HOMES[0])
    assert leader.held["w1"].keys() == {"m1", "w1", "h1"}
    assert WireGuard(leader, "w1").links.ways(0).keys() == {"h1"}, "the private network keeps plain VXLAN"
    leader.set(HOMES[0], removed=True)
    assert not any(leader.held.values())


def test_a_new_swarm_has_tunnels_in_its_private_network_and_a_relay_only_for_other_sites():
    leader = Leader(node("m1", "10.0.0.1"), policy=NodeTunnels.NODE_TUNNELS_ALWAYS)
    assert (WireGuard(leader, "m1").links.peers, wan_mtu(leader.held["m1"])) == ({}, 0)
    leader.set(node("w1", "10.0.0.2"))
    here = WireGuard(leader, "w1")
    here.step(0)
    assert (here.links.ways(999).keys(), here.endpoints, leader.relays()) == ({"m1"}, {"m1": ["10.0.0.1"]}, set())
    leader.set(HOMES[0])
    assert ({one.id for one in leader.held["w1"].values() if one.neighbour}, leader.relays()) == ({"m1", "w1"}, {"m1"})
    leader.set(HOMES[0], removed=True)
    assert not leader.relays()


@pytest.mark.parametrize(("count", "is_cut_off"), [(0, False), (1, True)])
def test_only_a_single_machine_needs_no_wireguard(count, is_cut_off):
    without = node("m1", "10.0.0.1")
    without.description.reach.ClearField("key")
    assert (
        any(node_tunnels([without, *[node("w1", "10.0.0.2")] * count], NodeTunnels.NODE_TUNNELS_ALWAYS)) == is_cut_off
    )


@pytest.mark.parametrize(("address", "policy"), [("10.0.0.2", "required"), ("203.0.113.9", "optional")])
def test_a_node_without_wireguard_is_offered_the_strictest_policy_that_connects_it(address, policy):
    without = node("w1", address)
    without.description.reach.ClearField("key")
    [cut] = node_tunnels([node("m1", "10.0.0.1"), without], NodeTunnels.NODE_TUNNELS_ALWAYS)
    assert cut.advice.endswith(f"--node-tunnels {policy}")


def test_a_node_without_a_tunnel_key_gets_no_tunnel_assignments():
    keyless = node("w1", "203.0.113.9")
    keyless.description.reach.ClearField("key")
    leader = Leader(PUBLIC, keyless, CLOUD[0])
    assert "w1" not in leader.held
    assert leader.held["m1"].keys() == {"m1", "c2"}
    assert not Leader(PUBLIC, CLOUD[0], policy=NodeTunnels.NODE_TUNNELS_OFF).held


def test_a_swarm_of_an_earlier_release_keeps_its_data_path_and_mtu():
    leader = Leader(PUBLIC, *CLOUD, *HOMES, policy=NodeTunnels.NODE_TUNNELS_UNSPECIFIED)
    assert not leader.held
    assert leader.wan.vtep_of(HOMES[0]) == "192.168.1.10"


def test_home_nodes_with_the_same_subnet_get_distinct_vteps():
    leader = Leader(PUBLIC, *HOMES)
    assert len({one.vtep for one in leader.held["m1"].values()}) == 3


def test_the_relay_must_be_reachable_from_home_nodes():
    leader = Leader(PUBLIC, CLOUD[0], *HOMES)
    assert leader.relays() == {"m1"}
    leader.set(node("h1", "192.168.1.10", "198.51.100.1", unreached=["m1"]))
    assert leader.relays() == {"c2"}
    leader.set(HOMES[0])
    assert leader.relays() == {"c2"}
    down = node("c2", "203.0.113.2", local="172.16.0.2")
    down.status.state = NodeState.NODE_STATE_DOWN
    leader.set(down)
    assert leader.relays() == {"m1"}


def test_the_private_address_is_tried_first_and_kept_if_it_answers():
    leader = Leader(PUBLIC, *CLOUD)
    near, far = WireGuard(leader, "c2"), WireGuard(leader, "c2")
    for one, heard in ((near, ["c3"]), (far, [])):
        one.step(0)
        one.step(1, heard, "172.16.0.3:51822")
    assert near.endpoints["c3"] == ["172.16.0.3"]
    assert far.endpoints["c3"] == ["172.16.0.3", "203.0.113.3"]


@pytest.mark.parametrize(("name", "other", "tried"), [("c2", "c3", ["172.16.0.3"]), ("c3", "c2", [])])
def test_only_one_of_two_neighbours_retries_the_private_address_and_only_once(name, other, tried):
    here, key = WireGuard(Leader(PUBLIC, *CLOUD), name), other.encode().ljust(32)
    here.step(0)
    here.endpoints[other].clear()
    for now, prefix in enumerate(("172.16.0", "203.0.113", "203.0.113", "203.0.113"), 1):
        here.seen[key] = Seen(here.seen[key].allowed, 0.0, now, f"{prefix}.{other[1]}:51822")
        here.step(now)
    assert here.endpoints[other] == tried


@pytest.mark.parametrize(
    ("name", "other", "network", "tried"),
    [("c2", "c3", "172.16", 3 * ["172.16.0.3"]), ("c3", "c2", "172.16", []), ("c2", "c3", "172.17", [])],
    ids=["lower id", "higher id", "another network"],
)
def test_a_neighbour_first_reached_publicly_is_retried_at_its_private_address(name, other, network, tried):
    peer = node(other, f"203.0.113.{other[1]}", local=f"{network}.0.{other[1]}")
    own = node(name, f"203.0.113.{name[1]}", local=f"172.16.0.{name[1]}")
    here, key = WireGuard(Leader(PUBLIC, own, peer), name), other.encode().ljust(32)
    here.step(0)
    here.step(1)
    here.endpoints[other].clear()
    for now in range(2, 30):
        here.seen[key] = Seen(here.seen[key].allowed, 0.0, now, f"203.0.113.{other[1]}:51822")
        here.step(now)
    assert here.endpoints[other] == tried


def test_an_unreachable_peer_is_reached_through_the_relay():
    here = WireGuard(Leader(PUBLIC, CLOUD[0], HOMES[0]), "h1")
    here.step(0)
    assert TUNNEL_RANGES[4] in here.seen[PUBLIC.description.reach.key.public_key].allowed
    assert not here.is_direct("c2")
    here.step(1, ["m1", "c2"])
    assert here.is_direct("c2")
    here.step(2 + UNREACHABLE_TIMEOUT, ["m1"])
    assert not here.is_direct("c2")
    assert here.links.unreached(2 + UNREACHABLE_TIMEOUT) == ["c2"]


def test_both_ends_abandon_a_tunnel_that_works_in_only_one_direction() -> None:
    leader, key = Leader(PUBLIC, CLOUD[0], policy=NodeTunnels.NODE_TUNNELS_OPTIONAL), b"c2".ljust(32)
    deaf, hearing = WireGuard(leader, "m1"), WireGuard(leader, "m1")
    for one in (deaf, hearing):
        one.step(0)
        one.seen[key] = Seen(one.seen[key].allowed, 0.0, 92, "203.0.113.2:40000")
        one.step(1)
    [reset], _ = deaf.links.settings(deaf.seen, 2 + UNREACHABLE_TIMEOUT)
    assert reset.anew, "without a session it sends only attempts at a handshake"
    assert reset.endpoint.startswith("203.0.113.2:")
    for attempt in range(1, 5):
        hearing.seen[key] = Seen(hearing.seen[key].allowed, 5.0 * attempt, 92 + 148 * attempt)
        hearing.step(1 + 5 * attempt)
    assert not hearing.links.ways(21)


def test_the_learned_endpoint_of_a_home_node_is_never_overwritten():
    here = WireGuard(Leader(PUBLIC, CLOUD[0], HOMES[0]), "c2")
    here.step(0)
    here.step(1, ["h1"])
    for now in range(2, 200):
        here.step(now)
    assert here.endpoints["h1"] == ["192.168.1.10"]


@pytest.mark.parametrize(
    ("policy", "before"), [(NodeTunnels.NODE_TUNNELS_REQUIRED, {"c2"}), (NodeTunnels.NODE_TUNNELS_OPTIONAL, set())]
)
def test_only_optional_tunnels_leave_traffic_in_the_clear_while_they_are_blocked(policy, before):
    here = WireGuard(Leader(PUBLIC, CLOUD[0], policy=policy), "m1")
    here.step(0)
    assert here.links.ways(0).keys() == before
    here.step(1, ["c2"])
    assert here.links.ways(1) == {"c2": tunnel_address_of("c2")}


def test_the_tunnel_mtu_is_the_smallest_node_mtu_minus_the_overhead():
    nodes = Leader(PUBLIC, *CLOUD).held["m1"]
    nodes["c2"].mtu = 9001
    assert wan_mtu(nodes) == 1420
    nodes["c3"].mtu = 1280
    assert wan_mtu(nodes) == 1200


def test_an_invalid_reach_report_is_sanitized():
    told = NodeReach(key=TunnelKey(public_key=b"short"), local_address="$(x)", mtu=1, unreached=["a"] * 999)
    kept = described(NodeDescription(reach=told)).reach
    assert (kept.HasField("key"), kept.local_address, kept.mtu, len(kept.unreached)) == (False, "", 1000, 20)


def test_doctor_reports_an_unreachable_tunnel_and_a_node_without_wireguard():
    without = node("c2", "203.0.113.2")
    without.description.reach.ClearField("key")
    home = node("h1", "192.168.1.10", "198.51.100.1", unreached=["m1"])
    closed, unreachable = node_tunnels([PUBLIC, without, home], NodeTunnels.NODE_TUNNELS_REQUIRED)
    assert closed.what.startswith("c2 has no WireGuard, and tunnels are required")
    assert closed.what.endswith("between it and h1, m1")
    assert closed.verdict == unreachable.verdict == "failure"
    [clear] = node_tunnels([PUBLIC, without], NodeTunnels.NODE_TUNNELS_OPTIONAL)
    assert (clear.verdict, "not encrypted" in clear.what) == ("warning", True)
    assert "let UDP 51822 through to 203.0.113.1" in unreachable.advice
    assert not list(node_tunnels([PUBLIC, *HOMES], NodeTunnels.NODE_TUNNELS_REQUIRED))


@pytest.mark.parametrize(("seen", "is_cut_off"), [("10.9.0.200", False), ("198.51.100.1", True)])
def test_a_private_network_needs_no_wireguard_even_behind_a_proxy(seen, is_cut_off):
    without = node("w1", "10.0.0.2", seen)
    without.description.reach.ClearField("key")
    assert any(node_tunnels([node("m1", "10.0.0.1"), without], NodeTunnels.NODE_TUNNELS_REQUIRED)) == is_cut_off


def test_doctor_says_how_to_turn_tunnels_on():
    [clear] = node_tunnels([PUBLIC, *CLOUD], NodeTunnels.NODE_TUNNELS_UNSPECIFIED)
    assert "--node-tunnels optional" in clear.advice
    assert not list(node_tunnels([PUBLIC, *CLOUD], NodeTunnels.NODE_TUNNELS_OFF))
    [home] = node_tunnels([PUBLIC, HOMES[0]], NodeTunnels.NODE_TUNNELS_OFF)
    assert "--node-tunnels required" in home.advice
