"""Values derived from an address or a hash are valid for every input, and unique where required."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address, ip_network
from itertools import islice

from hypothesis import assume, example, given
from hypothesis import strategies as st

from flota.manager.dispatcher.networks.node_macs import NodeMacs
from flota.manager.ipam.networks import FIRST_VNI, LAST_VNI, Networks
from flota.overlay import addresses
from flota.overlay.desired import sticky
from flota.overlay.desired import tunnel_keys as keys
from flota.overlay.desired.marks import assign, hop_of, zone_of
from flota.overlay.desired.proxy_protocol import listener
from flota.overlay.desired.underlay import Underlay, network_mtu, unfragmented_mtu, versions
from flota.overlay.firewall.rules import WAN_PREFIX
from flota.overlay.firewall.source_guard import _link_local
from flota.overlay.tasks import egress
from flota.specs import features
from flota.specs.networks import node_reach
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.network_options import is_encrypted
from flota.specs.networks.small_mtu import keep_ipv6
from flota.v1.objects_pb2 import Cluster, Network, Node
from flota.v1.types_pb2 import NodeTunnels

ids = st.text("0123456789abcdefghijklmnopqrstuvwxyz", min_size=25, max_size=25)
any_address = st.ip_addresses().map(str)
# Each byte has few possible values, so that equal halves and special ranges occur often.
four_bytes = st.lists(st.sampled_from([0, 1, 10, 127, 169, 192, 224, 248, 254, 255]), min_size=4, max_size=4).map(bytes)
macs = st.sets((four_bytes | st.binary(min_size=4, max_size=4)).map(lambda four: f"02:66:{four.hex(':')}"))
subnets = st.lists(st.sampled_from(["10.0.0.0/24", "10.0.0.0/8", "192.0.0.0/16", "248.0.0.0/24"]))
# Many of these addresses map to the same four bytes.
similar_ipv6 = st.builds("fd00:0:0:{:x}::{:x}".format, st.sampled_from([0, 4, 8]), st.sampled_from([1, 5, 9]))


@given(macs, macs, subnets, subnets)
def test_marks_are_stable_and_give_valid_next_hops_and_zones(before, after, old_subnets, new_subnets):
    known = assign(before, {}, old_subnets)
    nodes = after | set(sorted(before)[::2])
    marks = assign(nodes, known, new_subnets)
    assert sorted(marks.values()) == sorted(nodes)
    assert len({0, *map(zone_of, marks)}) == len(nodes) + 1
    taken = (*new_subnets, addresses.UPLINK_RANGE, addresses.INNER_ADDRESS, "0.0.0.0/8", "255.255.255.255")
    for mark in marks:
        hop = IPv4Address(hop_of(mark))
        assert not any([hop.is_multicast, hop.is_loopback, *(hop in IPv4Network(one) for one in taken)])
        assert IPv6Address(hop_of(mark, 6)) in ip_network(addresses.HOP_RANGE_IPV6)
    stay = {mark: mac for mark, mac in known.items() if mac in nodes}
    assert stay.items() <= assign(nodes, known, old_subnets).items()


def test_a_node_has_the_mark_of_its_mac_if_that_is_valid():
    mac = addresses.node_mac("192.0.2.2")
    assert assign({mac}, {}, ["10.0.0.0/24"]) == {int(IPv4Address("192.0.2.2")): mac}


@given(st.lists(similar_ipv6 | st.ip_addresses(v=6, network="fd00::/8").map(str), max_size=8), st.randoms())
def test_nodes_with_different_addresses_have_different_macs_whatever_the_order(vteps, random):
    nodes = [(Node(id=f"n{age}", meta={"created_at": {"seconds": age}}), vtep) for age, vtep in enumerate(vteps)]

    def macs_after(history):
        table = NodeMacs()
        for node, vtep in history:
            table.set_node(node, vtep)
        return [addresses.node_mac(vtep, table.suffix_of(node.id)) for node, vtep in nodes]

    found, gone = macs_after(nodes), Node(id="gone")
    assert len(set(found)) == len(set(vteps))
    assert found[:1] == [addresses.node_mac(vtep) for vtep in vteps[:1]], "the oldest node keeps the derived MAC"
    assert macs_after([(gone, "fd00::5"), *random.sample(nodes, len(nodes)), (gone, "")]) == found


@given(any_address, st.integers(0, 2**32 - 1))
def test_macs_are_local_unicast_and_distinguish_tasks_from_nodes(address, suffix):
    task, node = (bytes.fromhex(one.replace(":", "")) for one in (mac_of(address), addresses.node_mac(address, suffix)))
    assert (len(task), len(node), task[0] & 3, node[0] & 3) == (6, 6, 2, 2)
    assert node[:2] == addresses.NODE_MAC_PREFIX != task[:2]
    assert IPv6Address(_link_local(task)).is_link_local


@given(ids, any_address, st.integers(1, 2**31))
def test_tunnel_addresses_are_host_addresses_in_their_ranges(node_id, vtep, generation):
    own = ip_network(node_reach.OWN_RANGE_IPV6)
    for version, prefix in node_reach.TUNNEL_RANGES.items():
        subnet = ip_network(prefix)
        assert subnet[0] < ip_address(node_reach.tunnel_address_of(node_id, version)) < subnet[-1]
    assert ip_address(node_reach.probe_address_of(node_id)) in ip_network(node_reach.PROBE_RANGE)
    old, new = (ip_address(keys.tunnel_address(vtep, generation + step)) for step in (0, 1))
    assert old != new
    assert old in ip_network(f"{keys.PREFIX}/{keys.PREFIX_LENGTH}")
    ranges = (
        node_reach.TUNNEL_RANGES[6],
        addresses.UPLINK_RANGE_IPV6,
        addresses.HOP_RANGE_IPV6,
        addresses.EGRESS_RANGE,
    )
    assert old in own
    assert all(ip_network(one).subnet_of(own) for one in ranges)


def test_ids_with_colliding_tunnel_addresses_are_detected():
    seen: dict[str, str] = {}
    node_ids = map(str, range(100_000))
    second = next(one for one in node_ids if seen.setdefault(node_reach.tunnel_address_of(one), one) != one)
    assert node_reach.share_an_address(seen[node_reach.tunnel_address_of(second)], second)
    assert not node_reach.share_an_address("0", "1")


@given(ids)
def test_an_id_gives_valid_names_a_vni_and_a_unique_local_subnet(network_id):
    for name in (addresses.uplink_name(network_id), addresses.port_name(network_id)):
        assert len(name) <= 15
        assert not name.startswith(WAN_PREFIX)
        assert name != addresses.uplink_name(addresses.EGRESS_ID)
    network = Networks().allocate(Network(id=network_id, spec={"ipv6_enabled": True}))
    subnet = ip_network(network.ipam[1].subnet)
    assert FIRST_VNI <= network.vni <= LAST_VNI
    assert subnet.subnet_of(ip_network("fd00::/8"))
    assert not subnet.overlaps(ip_network(node_reach.OWN_RANGE_IPV6))


@given(st.integers(0, 2**32 - 1))
@example(2**32 - 4)
def test_egress_network_attachments_have_distinct_macs(start):
    given = [one.addresses[0] for one in islice(egress.attachments(start), 5)]
    assert len({*map(mac_of, given), mac_of(egress.NETWORK.ipam[0].gateway)}) == 6
    assert all(ip_network(one, strict=False) == ip_network(addresses.EGRESS_RANGE) for one in given)


@given(st.integers(1, 65535), any_address, st.lists(any_address, min_size=1, max_size=3))
def test_ports_and_sticky_slots_are_in_range(port, client, tasks):
    assert 61440 <= listener(port) <= 65535
    assert sticky.task_of(client, tuple(tasks)) in tasks


def a_new_network(address, mtu, *, encrypted=False):
    cluster = Cluster(feature_level=features.LEVEL, spec={"node_tunnels": NodeTunnels.NODE_TUNNELS_REQUIRED})
    node = Node(description={"data_path_address": address, "reach": {"mtu": mtu}})
    network = Network(spec={"ipv6_enabled": True, "driver": {"options": {"encrypted": ""} if encrypted else {}}})
    keep_ipv6(network, cluster, [node])
    return network


@given(st.sampled_from(["10.0.0.1", "203.0.113.1", "fd00::1", "2001:db8::1"]), st.integers(1280, 9000), st.booleans())
@example("fd00::1", 1349, False)
@example("fd00::1", 1350, False)
@example("2001:db8::1", 1439, False)
@example("2001:db8::1", 1440, False)
def test_a_new_network_has_ipv6_at_any_mtu_and_is_encrypted_only_if_ipv6_requires_it(address, mtu, encrypted):
    wan_mtu = 0 if node_reach.is_private(address) else keys.tunnel_mtu(min(mtu, 1500), 6)
    underlay, network = (
        Underlay(0, address, 4789, mtu, wan_mtu=wan_mtu),
        a_new_network(address, mtu, encrypted=encrypted),
    )
    assert versions(network, underlay) == (4, 6)
    assert unfragmented_mtu(network, underlay) == network_mtu(Network(spec=network.spec), underlay)
    assume(not encrypted)
    assert is_encrypted(network.spec) == (":" in address and network_mtu(Network(), underlay) < 1280)
