"""Published ports: their backends, and the nft commands for each change."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.overlay.desired.port_map import Port
from flota.overlay.desired.published_ports import (
    Ports,
    Target,
    ingress_ports,
    inner,
    inner_number,
    mesh_in_node,
    network_change,
    network_loaded,
    node_change,
    node_loaded,
    without,
)
from flota.overlay.errors import PortTaken
from flota.overlay.firewall.admission import Admission
from flota.overlay.ingress.loader import Publisher
from flota.overlay.kernel.threads import NamespaceThreads
from flota.specs.syntax.ports import parse_port
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NetworkAttachment, PortConfig

WEB = ("tcp", 8080)
HOST = PortConfig.PUBLISH_MODE_HOST
BOTH = frozenset((4, 6))


def a_peer(service: str, number: int, *, ready: bool = True) -> NetworkPeer:
    return NetworkPeer(
        task_id=f"t{number}", service_id=service, addresses=[f"10.0.0.{number}/24", f"fd00::{number}/64"], ready=ready
    )


def a_service(service: str, *ports: PortConfig) -> NetworkService:
    return NetworkService(service_id=service, ports=ports)


@pytest.mark.parametrize(
    ("wanted", "rest"),
    [
        ({WEB: Target(("b", "c"), 80)}, {WEB: Target(("b",), 80)}),
        ({WEB: Target((), 80)}, {WEB: Target((), 80)}),
        # No shortcut if the last backend is replaced (clients would be refused), or if the port changes or is removed.
        ({WEB: Target(("c",), 80)}, None),
        ({WEB: Target(("a", "b"), 81)}, None),
        ({}, None),
    ],
)
def test_a_withdrawn_task_leaves_its_ports_at_once(wanted: Ports, rest: Ports | None) -> None:
    assert without({WEB: Target(("a", "b"), 80)}, wanted) == rest


@pytest.mark.parametrize(
    ("where", "at", "way"), [("local", "127.0.0.1", "169.254.192.1"), ("local6", "::1", "fd7a:f108::1")]
)
def test_a_port_bound_to_one_address_uses_a_separate_map(where: str, at: str, way: str) -> None:
    there = {("tcp", 8080, at): (inner(way, 81),)}
    assert node_change({}, there) == (f"add element inet flota {where} {{ tcp . 8080 . {at} : {way} . 81 }}\n")
    assert node_loaded(f"elements = {{ tcp . 8080 . {at} : {way} . 81 }}") == there
    assert inner_number(there["tcp", 8080, at][0]) == 81
    assert node_change(there, {WEB: ("169.254.192.1",)}).splitlines() == [
        f"delete element inet flota {where} {{ tcp . 8080 . {at} }}",
        "add element inet flota published { tcp . 8080 : 169.254.192.1 }",
    ]


def test_the_ready_tasks_of_a_service_are_the_backends_of_its_ports() -> None:
    web = a_service(
        "web",
        PortConfig(target_port=80, published_port=8080),
        PortConfig(target_port=53, published_port=53, protocol=PortConfig.PROTOCOL_UDP),
        PortConfig(target_port=99, published_port=99, publish_mode=HOST),
        PortConfig(target_port=7),
    )
    peers = [a_peer("web", 6), a_peer("web", 5), a_peer("web", 7, ready=False), a_peer("db", 8)]
    node = NetworkPeer(task_id="node", node_id="node", vtep="192.0.2.1")
    assert ingress_ports([web], [*peers, node]) == {
        ("tcp", 8080): Target(("10.0.0.5", "10.0.0.6", "fd00::5", "fd00::6"), 80),
        ("udp", 53): Target(("10.0.0.5", "10.0.0.6", "fd00::5", "fd00::6"), 53),
    }


def test_a_port_is_published_on_both_of_its_addresses() -> None:
    ports = (PortConfig(target_port=80, published_port=8080, host_address=at) for at in ("127.0.0.1", "::1"))
    in_node = mesh_in_node(ingress_ports([a_service("web", *ports)], []), ("172.18.0.2", "fd01::2"))
    assert list(in_node) == [(*WEB, "127.0.0.1"), (*WEB, "::1")]


def test_a_port_without_a_ready_task_has_an_empty_chain() -> None:
    ports = ingress_ports([a_service("web", PortConfig(target_port=80, published_port=8080))], [])
    assert ports == {WEB: Target((), 80)}
    assert network_change({}, ports, Random(1)) == (
        "add chain inet flota pub_tcp_8080\n"
        "flush chain inet flota pub_tcp_8080\n"
        "add element inet flota published { tcp . 8080 : goto pub_tcp_8080 }\n"
    )


def test_a_changed_port_keeps_its_chain_and_a_removed_port_leaves_no_rules() -> None:
    one, two = {WEB: Target(("10.0.0.5",), 80)}, {WEB: Target(("10.0.0.5", "10.0.0.6"), 80)}
    assert network_change(one, one, Random(1)) == ""
    changed = network_change(one, two, Random(1)).splitlines()
    assert changed[:2] == ["add chain inet flota pub_tcp_8080", "flush chain inet flota pub_tcp_8080"]
    rule = "add rule inet flota pub_tcp_8080 meta nfproto ipv4 tcp dport 8080 dnat ip to numgen inc mod 2 map {"
    assert changed[2].startswith(rule)
    assert len(changed) == 3
    assert network_change(two, {}, Random(1)).splitlines() == [
        "delete element inet flota published { tcp . 8080 }",
        "flush chain inet flota pub_tcp_8080",
        "delete chain inet flota pub_tcp_8080",
    ]


def test_a_port_that_moves_to_another_network_leaves_the_first() -> None:
    assert node_change({WEB: ("169.254.192.1",)}, {WEB: ("169.254.192.3",)}).splitlines() == [
        "delete element inet flota published { tcp . 8080 }",
        "add element inet flota published { tcp . 8080 : 169.254.192.3 }",
    ]


def test_a_port_is_forwarded_for_each_ip_version_of_its_network() -> None:
    both = {WEB: ("169.254.192.1", "fd7a:f108::1")}
    assert node_change({WEB: ("169.254.192.1",)}, both) == (
        "add element inet flota published6 { tcp . 8080 : fd7a:f108::1 }\n"
    )
    assert node_change(both, {WEB: ("169.254.192.1",)}) == "delete element inet flota published6 { tcp . 8080 }\n"
    rules = network_change({}, {WEB: Target(("10.0.0.5", "fd00::5"), 80)}, Random(1)).splitlines()
    assert rules[2:4] == [
        "add rule inet flota pub_tcp_8080 meta nfproto ipv4 tcp dport 8080 dnat ip to 10.0.0.5:80",
        "add rule inet flota pub_tcp_8080 meta nfproto ipv6 tcp dport 8080 dnat ip6 to [fd00::5]:80",
    ]


keys = st.tuples(st.sampled_from(["tcp", "udp", "sctp"]), st.integers(1, 65535))
targets = st.builds(
    Target,
    st.lists(st.integers(1, 9), unique=True, max_size=3).map(lambda some: tuple(f"10.0.0.{one}" for one in some)),
    st.integers(1, 65535),
)


@given(old=st.dictionaries(keys, targets, max_size=4), new=st.dictionaries(keys, targets, max_size=4))
def test_any_change_leaves_one_chain_and_one_element_per_desired_port(old: Ports, new: Ports) -> None:
    elements = {f"{protocol} . {port}" for protocol, port in old}
    chains = {f"pub_{protocol}_{port}" for protocol, port in old}
    for line in network_change(old, new, Random(1)).splitlines():
        match line.split():
            case ["delete", "element", "inet", "flota", "published", "{", protocol, ".", port, "}"]:
                elements.remove(f"{protocol} . {port}")
            case ["add", "element", "inet", "flota", "published", "{", protocol, ".", port, ":", "goto", chain, "}"]:
                assert chain in chains
                elements.add(f"{protocol} . {port}")
            case ["delete", "chain", "inet", "flota", chain]:
                assert chain.removeprefix("pub_").replace("_", " . ") not in elements, "a chain in use"
                chains.remove(chain)
            case ["add", "chain", "inet", "flota", chain]:
                chains.add(chain)
            case ["flush", "chain", "inet", "flota", chain] | ["add", "rule", "inet", "flota", chain, *_]:
                assert chain in chains
            case _:
                raise AssertionError(line)
    assert elements == {f"{protocol} . {port}" for protocol, port in new}
    assert chains == {f"pub_{protocol}_{port}" for protocol, port in new}


LISTING = """
table inet flota {
    map published {
        type inet_proto . inet_service : verdict
        elements = { tcp . 8080 : goto pub_tcp_8080 }
    }
    chain pub_tcp_8080 {
        tcp dport 8080 dnat ip to numgen inc mod 2 map { 0 : 10.0.0.5 . 80, 1 : 10.0.0.6 . 80 }
        tcp dport 8080 dnat ip6 to numgen inc mod 2 map { 0 : fd00::5 . 80, 1 : fd00::6 . 80 }
    }
    chain pub_udp_53 {
        meta nfproto ipv4 udp dport 53 dnat ip to 10.0.0.7:53
        meta nfproto ipv6 udp dport 53 dnat ip6 to [fd00::7]:53
    }
}
"""


def test_rules_loaded_by_an_earlier_process_are_parsed_and_reconciled() -> None:
    loaded = network_loaded(LISTING)
    assert loaded.keys() == {WEB, ("udp", 53)}
    assert network_change(loaded, {WEB: Target((), 80)}, Random(1)).startswith("delete element inet flota published")
    listed = "{ tcp . 8080 : 169.254.192.1, udp . 53 : 169.254.192.3 } … { tcp . 8080 : fd7a:f108::1 }"
    assert node_loaded(listed) == {
        WEB: ("169.254.192.1", "fd7a:f108::1"),
        ("udp", 53): ("169.254.192.3",),
    }


def test_a_range_of_ports_takes_one_rule_for_each_ip_version() -> None:
    ports = {("udp", number): Target(("10.0.0.5", "fd00::5"), number) for number in range(10000, 20001)}
    in_node = mesh_in_node(Ports(ports), ("169.254.192.1", "fd7a::1"))
    of_network, of_node = network_change({}, ports, Random(1)), node_change({}, in_node)
    assert (of_network.count("add rule"), of_node.count("add rule")) == (2, 2)
    assert len(of_network + of_node) < 1000
    assert (network_loaded(of_network).keys(), node_loaded(of_node)) == (ports.keys(), in_node)


def test_a_change_rewrites_the_ranges_only_if_it_concerns_one() -> None:
    shortest = {("udp", number): Target(("10.0.0.5",), number) for number in range(100, 116)}
    for port in shortest:
        rest = {other: target for other, target in shortest.items() if other != port}
        assert network_change(shortest, rest, Random(1)).count("add element") == 15
        assert "udp dport 100-115" in network_change(rest, shortest, Random(1))
    for number in (116, 200):
        single = {("udp", number): Target(("10.0.0.6",), number)}
        assert network_change(shortest, shortest | single, Random(1)) == network_change({}, single, Random(1))
        assert network_change(shortest | single, shortest, Random(1)) == network_change(single, {}, Random(1))


def test_a_port_with_an_address_or_interface_is_published_only_there() -> None:
    port = PortConfig(target_port=80, published_port=8080)
    local, local6 = PortConfig(), PortConfig()
    for one, number, address in ((local, 81, "127.0.0.1"), (local6, 82, "::1")):
        one.CopyFrom(port)
        one.published_port, one.host_address = number, address
    ports = ingress_ports([a_service("web", port, local, local6)], [])
    assert mesh_in_node(ports, ("169.254.192.1", "fd7a::1")) == {
        ("tcp", 8080): ("169.254.192.1", "fd7a::1"),
        ("tcp", 81, "127.0.0.1"): ("169.254.192.1 . 81",),
        ("tcp", 82, "::1"): ("fd7a::1 . 82",),
    }
    port.interface = "eth1"
    ports = ingress_ports([a_service("web", port)], [])
    assert mesh_in_node(ports, ("169.254.192.1",), {"eth1": ("10.1.0.5", "fd00::5"), "eth2": ("10.2.0.5",)}) == {
        ("tcp", 8080, "10.1.0.5"): ("169.254.192.1 . 8080",),
    }
    assert mesh_in_node(ports, ("169.254.192.1",)) == {}, "a node without that interface"
    ports = ingress_ports([a_service("web", local, local6)], [])
    assert ("tcp", 82, "::1") not in mesh_in_node(ports, ("169.254.192.1",)), "a network without IPv6"


def host_task(name: str, *published: int) -> Task:
    one = Task(id=name, networks=[NetworkAttachment(network_id="app", addresses=["10.0.1.5/24"])])
    for number in published:
        one.endpoint.ports.add(target_port=80, published_port=number, publish_mode=HOST)
    return one


@pytest.fixture
def publisher(tmp_path_factory: pytest.TempPathFactory) -> Publisher:
    def listening(port: Port) -> bool:
        return port == ("tcp", 22)

    return Publisher(tmp_path_factory.mktemp("run"), NamespaceThreads(0), Random(1), Admission(), listening)


def test_host_ports_are_reserved_all_or_none(publisher: Publisher) -> None:
    with pytest.raises(PortTaken, match="published port 22 in host mode cannot be used: a program of this node"):
        publisher.hold_ports(host_task("one", 8080, 22), BOTH)
    assert publisher.is_idle()
    with pytest.raises(PortTaken, match="the task is on no network with a way out"):
        publisher.hold_ports(host_task("one", 8080), frozenset())
    assert publisher.is_idle()
    assert publisher.hold_ports(host_task("one"), frozenset()) == []


def test_a_range_of_host_ports_is_reserved_all_or_none(publisher: Publisher) -> None:
    def ranged(numbers: str, *others: int) -> Task:
        task = host_task("web.1", *others)
        task.service_id = "web"
        task.endpoint.ports.extend(parse_port(f"published={numbers},target={numbers},mode=host"))
        return task

    with pytest.raises(PortTaken, match="published port 22 in host mode"):
        publisher.hold_ports(ranged("1-50", 8080), BOTH)
    assert publisher.is_idle()
    for task in (ranged("51-100", 8080), ranged("51-100", 0)):
        assert publisher.hold_ports(task, BOTH)[1:] == task.endpoint.ports[1:]
        with pytest.raises(PortTaken, match="port is already allocated"):
            publisher.hold_ports(host_task("container", 100), BOTH)
        publisher.release_ports(task.id)
        assert publisher.is_idle()


def test_a_host_port_is_reserved_exclusively_per_address(publisher: Publisher) -> None:
    def at(name: str, *addresses: str) -> Task:
        one = host_task(name, *(8080 for _ in addresses))
        one.service_id = ""
        for port, address in zip(one.endpoint.ports, addresses, strict=True):
            port.host_address = address
        return one

    assert len(publisher.hold_ports(at("one", "127.0.0.1", "::1"), BOTH)) == 2
    for taken in ("", "127.0.0.1", "::1"):
        with pytest.raises(PortTaken, match="port is already allocated"):
            publisher.hold_ports(at("two", taken), BOTH)
    publisher.release_ports("one")
    assert len(publisher.hold_ports(at("two", "", ""), BOTH)) == 1, "said twice"
    with pytest.raises(PortTaken, match="port is already allocated"):
        publisher.hold_ports(at("one", "127.0.0.1"), BOTH)
    publisher.release_ports("two")
    with pytest.raises(PortTaken, match="the task is on no network with a way out by IPv6"):
        publisher.hold_ports(at("one", "::1"), frozenset((4,)))
    assert publisher.is_idle()


def test_automatically_assigned_host_ports_are_distinct(publisher: Publisher) -> None:
    held = publisher.hold_ports(host_task("one", 0, 0, 8080), BOTH)
    numbers = [port.published_port for port in held]
    assert numbers[2] == 8080
    assert numbers[0] != numbers[1]
    assert all(49153 <= number <= 65535 for number in numbers[:2])
    publisher.release_ports("one")
    assert publisher.is_idle()


def test_the_first_free_port_of_a_range_is_taken(publisher: Publisher) -> None:
    def ranged(name: str) -> Task:
        one = host_task(name, 21)
        one.endpoint.ports[0].last_published_port = 23
        return one

    for name, port in (("one", 21), ("two", 23)):
        (held,) = publisher.hold_ports(ranged(name), BOTH)
        assert (held.published_port, held.last_published_port) == (port, 0), "a program listens at 22"
    with pytest.raises(PortTaken, match="published port 21 in host mode"):
        publisher.hold_ports(ranged("three"), BOTH)
