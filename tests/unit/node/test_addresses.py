"""Choosing a node's listen, advertise and data path addresses from flags and interfaces."""

import socket
from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from flota.node import addresses
from flota.node.address_changes import faults
from flota.node.addresses import Interface
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import InitRequest
from flota.v1.process_pb2 import NodeRecord
from tests.unit.node.interfaces import ETH0, ETH1, LO, having

VETH = Interface("eth0", "veth", ("198.18.0.11",))
DOCKER = Interface("docker0", "bridge", ("172.17.0.1",))
LAN_BRIDGE = Interface("br0", "bridge", ("192.0.2.9",))
TWO = Interface("eth2", "", ("192.0.2.3", "192.0.2.4"))


async def nobody_asks() -> Sequence[Interface]:
    raise AssertionError("interfaces were looked up")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("", "0.0.0.0:2377"),
        ("192.0.2.2", "192.0.2.2:2377"),
        ("192.0.2.2:1234", "192.0.2.2:1234"),
        ("[::]:2377", "[::]:2377"),
        ("2001:db8::1", "[2001:db8::1]:2377"),
        ("[2001:db8::1]", "[2001:db8::1]:2377"),
    ],
)
async def test_a_listen_address_is_normalized_with_the_default_port(text: str, address: str) -> None:
    assert await addresses.listen_address(text, nobody_asks) == address


async def test_an_interface_name_resolves_to_its_address() -> None:
    assert await addresses.listen_address("eth1:99", having(ETH0, ETH1)) == "198.51.100.7:99"
    assert await addresses.advertise_address("eth0", "0.0.0.0:5", "", having(ETH0, ETH1)) == "192.0.2.2:5"
    assert await addresses.data_path_address("eth1", "192.0.2.2:5", having(ETH0, ETH1)) == "198.51.100.7"


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("192.0.2.2:0", "invalid listen address '192.0.2.2:0': its port is '0', a number from 1 to 65535 is needed"),
        ("192.0.2.2:http", "its port is 'http'"),
        ("[::1]x", r"invalid listen address '\[::1\]x'"),
        (
            "nowhere.example",
            r"an IP address or an interface of this machine is needed \(interfaces that are up: eth0\)",
        ),
        ("224.0.0.1", "it is a multicast address"),
        ("::ffff:224.0.0.1", "it is a multicast address"),
        ("fe80::1", "it is a link-local address"),
    ],
)
async def test_invalid_listen_addresses_are_refused(text: str, words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        await addresses.listen_address(text, having(ETH0))


async def test_an_interface_without_exactly_one_address_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"interface eth2 has several addresses, name one: 192.0.2.3, 192.0.2.4"):
        await addresses.advertise_address("eth2", "0.0.0.0:2377", "", having(TWO))
    with pytest.raises(InvalidArgument, match="interface tun0 has no IP address"):
        await addresses.advertise_address("tun0", "0.0.0.0:2377", "", having(Interface("tun0", "", ())))


async def test_the_unspecified_address_cannot_be_advertised() -> None:
    with pytest.raises(InvalidArgument, match=r"invalid advertise address '0.0.0.0': it is no address that others"):
        await addresses.advertise_address("0.0.0.0", "0.0.0.0:2377", "", nobody_asks)


async def test_the_advertised_port_defaults_to_the_listen_port() -> None:
    assert await addresses.advertise_address("192.0.2.2", "0.0.0.0:99", "", nobody_asks) == "192.0.2.2:99"
    assert await addresses.advertise_address("192.0.2.2:5", "0.0.0.0:99", "", nobody_asks) == "192.0.2.2:5"


async def test_a_specific_listen_address_is_advertised() -> None:
    assert await addresses.advertise_address("", "127.0.0.1:99", "192.0.2.1:2377", nobody_asks) == "127.0.0.1:99"


async def test_a_joiner_advertises_the_address_it_reaches_the_manager_with() -> None:
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        manager = f"127.0.0.1:{listening.getsockname()[1]}"
        assert await addresses.advertise_address("", "0.0.0.0:99", manager, nobody_asks) == "127.0.0.1:99"


@pytest.mark.parametrize(
    ("machine", "address"),
    [
        ([LO, ETH0], "192.0.2.2:2377"),
        ([LO, VETH], "198.18.0.11:2377"),
        # Container veth interfaces are ignored if there is a physical interface.
        ([LO, ETH0, Interface("veth1", "veth", ("10.0.0.1",)), DOCKER], "192.0.2.2:2377"),
        # A physical interface without an address, enslaved to a bridge that has one.
        ([LO, Interface("eth0", "", ()), LAN_BRIDGE], "192.0.2.9:2377"),
        ([LO, Interface("eth0", "", ("2001:db8::7",))], "[2001:db8::7]:2377"),
        # IPv4 is preferred to IPv6.
        ([LO, ETH1], "198.51.100.7:2377"),
    ],
)
async def test_the_only_candidate_address_is_advertised(machine: list[Interface], address: str) -> None:
    assert await addresses.advertise_address("", "0.0.0.0:2377", "", having(*machine)) == address


@pytest.mark.parametrize(
    ("machine", "words"),
    [
        ([LO], "could not find the system's IP address - specify one with --advertise-addr"),
        (
            [LO, ETH0, ETH1],
            r"multiple addresses on different interfaces \(192.0.2.2 on eth0, 198.51.100.7 on eth1\) - specify one",
        ),
        ([TWO], r"multiple addresses on interface eth2 \(192.0.2.3, 192.0.2.4\) - specify one with --advertise-addr"),
        ([LAN_BRIDGE, DOCKER], r"192.0.2.9 on br0, 172.17.0.1 on docker0"),
    ],
)
async def test_no_or_several_candidate_addresses_are_an_error(machine: list[Interface], words: str) -> None:
    with pytest.raises(FailedPrecondition, match=words):
        await addresses.advertise_address("", "0.0.0.0:2377", "", having(*machine))


async def test_the_data_path_address_defaults_to_the_advertise_address() -> None:
    assert await addresses.data_path_address("", "[2001:db8::7]:2377", nobody_asks) == "2001:db8::7"
    assert await addresses.data_path_address("192.0.2.5", "192.0.2.2:2377", nobody_asks) == "192.0.2.5"
    with pytest.raises(FlotaError, match=r"invalid data path address '192.0.2.5:1'"):
        await addresses.data_path_address("192.0.2.5:1", "192.0.2.2:2377", having(ETH0))


@pytest.mark.needs("ip")
async def test_this_machine_has_a_loopback() -> None:
    found = {one.name: one for one in await addresses.machine_interfaces()}
    assert found["lo"].kind == "loopback"
    assert "127.0.0.1" in found["lo"].addresses


@pytest.mark.needs("ip")
async def test_this_machines_interfaces_are_found_by_any_of_their_addresses() -> None:
    for interface in await addresses.machine_interfaces():
        for address in interface.addresses:
            with_port = f"[{address}]:2377" if ":" in address else f"{address}:2377"
            assert await addresses.interface_with(with_port, addresses.machine_interfaces) == interface.name
    assert await addresses.interface_with("203.0.113.9:2377", addresses.machine_interfaces) == ""


MOVED = Interface("eth0", "", ("192.0.2.200",))
GONE = Interface("eth0", "", ())


@pytest.mark.parametrize(
    ("interface", "there", "advertised", "listens", "data_path"),
    [
        # A new DHCP lease: every use of the old address changes to the new one.
        ("eth0", [LO, MOVED], "192.0.2.200:2377", "192.0.2.200:2378", "192.0.2.200"),
        # No change: the address is still there, the interface has none, it has several, or no interface is recorded.
        ("eth0", [LO, ETH0], "192.0.2.2:2377", "192.0.2.2:2378", "192.0.2.2"),
        ("eth0", [LO, GONE], "192.0.2.2:2377", "192.0.2.2:2378", "192.0.2.2"),
        ("eth2", [LO, TWO], "192.0.2.2:2377", "192.0.2.2:2378", "192.0.2.2"),
        ("", [LO, MOVED], "192.0.2.2:2377", "192.0.2.2:2378", "192.0.2.2"),
    ],
)
async def test_an_address_change_is_followed_only_when_unambiguous(
    interface: str, there: list[Interface], advertised: str, listens: str, data_path: str
) -> None:
    record = NodeRecord(
        advertise_address="192.0.2.2:2377",
        listen_address="192.0.2.2:2378",
        data_path_address="192.0.2.2",
        advertise_interface=interface,
    )
    assert await addresses.followed(record, having(*there)) is (advertised != "192.0.2.2:2377")
    assert (record.advertise_address, record.listen_address, record.data_path_address) == (
        advertised,
        listens,
        data_path,
    )


async def test_the_interface_of_an_address_is_remembered() -> None:
    assert await addresses.interface_with("198.51.100.7:2377", having(LO, ETH0, ETH1)) == "eth1"
    assert await addresses.interface_with("[2001:db8::7]:2377", having(LO, ETH0, ETH1)) == "eth1"
    assert await addresses.interface_with("203.0.113.1:2377", having(LO, ETH0, ETH1)) == ""


def record_at(host: str, **more: str) -> NodeRecord:
    fields = {"advertise_address": f"{host}:2377", "listen_address": "0.0.0.0:2377", "data_path_address": host}
    return NodeRecord(**(fields | {"advertise_interface": "eth0", "data_path_interface": "eth0"} | more))


async def test_an_address_of_the_other_family_is_not_followed() -> None:
    record, there = record_at("192.0.2.2"), having(Interface("eth0", "", ("2001:db8::7",)))
    assert not await addresses.followed(record, there)
    assert await addresses.missing(record, there) == {"192.0.2.2": ("--advertise-addr", "eth0")}


async def test_among_several_new_addresses_the_one_that_routes_to_the_managers_is_chosen() -> None:
    record = record_at("192.0.2.2")
    assert await addresses.followed(record, having(Interface("eth0", "", ("192.0.2.9", "127.0.0.1"))), ["127.0.0.1:1"])
    assert record == record_at("127.0.0.1")


async def test_a_data_path_on_another_interface_is_followed_independently() -> None:
    record = record_at("192.0.2.2", data_path_address="198.51.100.1", data_path_interface="eth1")
    assert await addresses.followed(record, having(ETH0, ETH1))
    assert (record.advertise_address, record.data_path_address) == ("192.0.2.2:2377", "198.51.100.7")


def test_a_floating_address_is_not_listed_as_an_interface_address() -> None:
    own, floating = (
        {"local": "192.0.2.2", "prefixlen": 32},
        {"local": "192.0.2.80", "prefixlen": 32, "deprecated": True},
    )
    assert addresses._interface({"ifname": "eth0", "addr_info": [floating, own]}) == ETH0


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    names: dict[str, list[str]] = {}

    async def look_up(name: str) -> list[str]:
        return names.get(name, [])

    monkeypatch.setattr(addresses, "look_up", look_up)
    return names


@pytest.mark.parametrize(
    ("named", "host", "interface"),
    [
        (["192.0.2.1", "192.0.2.2"], "192.0.2.2", "eth0"),
        (["127.0.1.1"], "192.0.2.2", "eth0"),
        (["203.0.113.5"], "203.0.113.5", ""),
    ],
)
async def test_a_dns_name_is_advertised(dns: dict[str, list[str]], named: list[str], host: str, interface: str) -> None:
    dns["m1.example"] = named
    record = await addresses.new_record(InitRequest(advertise_address="m1.example:99"), interfaces=having(LO, ETH0))
    assert (addresses.advertised(record), record.advertise_address) == ("m1.example:99", f"{host}:99")
    assert (record.data_path_address, record.advertise_interface) == (host, interface)
    # A DNS change is followed only if the address belongs to no local interface.
    dns["m1.example"] = ["203.0.113.6"]
    await addresses.followed(record, having(LO, ETH0))
    assert record.data_path_address == (host if interface else "203.0.113.6")


async def test_a_name_that_does_not_resolve_is_refused(dns: dict[str, list[str]]) -> None:
    with pytest.raises(InvalidArgument, match=r"a DNS name that resolves or an interface .* up: eth0"):
        await addresses.new_record(InitRequest(advertise_address="eht0"), interfaces=having(ETH0))


async def test_a_node_that_advertises_a_nat_address_no_longer_follows_its_interface() -> None:
    record = record_at("192.0.2.2", listen_address="192.0.2.2:2377", listen_interface="eth0")
    await addresses.change(record, InitRequest(advertise_address="203.0.113.5"), interfaces=having(ETH0))
    assert addresses.hosts(record) == ["203.0.113.5", "203.0.113.5", "192.0.2.2"]
    assert await addresses.missing(record, having(ETH0)) == {}


async def test_a_node_reverts_to_its_former_address_when_that_reappears() -> None:
    former, record = record_at("192.0.2.2"), record_at("192.0.2.2")
    second, both = Interface("eth0", "", ("10.17.0.5",)), Interface("eth0", "", ("10.17.0.5", "192.0.2.2"))
    assert await addresses.followed(record, having(second))
    assert not await addresses.returned(record, former, having(second, Interface("eth1", "", ("192.0.2.2",))))
    assert await addresses.returned(record, former, having(both))
    assert record == former


async def test_a_name_is_not_followed_into_the_other_family(dns: dict[str, list[str]]) -> None:
    record = record_at("203.0.113.5", advertise_name="m1.example", advertise_interface="", data_path_interface="")
    dns["m1.example"] = ["2001:db8::5"]
    assert not await addresses.followed(record, having(ETH0))


@pytest.mark.parametrize(("is_at_home", "count"), [(True, 0), (False, 1)])
def test_a_private_address_behind_nat_is_a_mismatch_only_if_it_does_not_route_to_the_managers(
    is_at_home: bool, count: int
) -> None:
    session = SessionMessage()
    session.node.id, session.node.status.address = "w1", "203.0.113.9"
    session.node.description.reach.local_address = "192.168.1.10"
    session.node.description.reach.leads_to_managers = is_at_home
    node = SimpleNamespace(
        record=record_at("192.168.1.10"), session=session, identity=SimpleNamespace(node_id="w1"), operation="",
        missing_addresses={}, other_managers=list,
    )  # fmt: skip
    assert len(faults(node)) == count


async def test_an_advertised_ip_address_is_not_stored_as_a_dns_name() -> None:
    record = NodeRecord(listen_address="0.0.0.0:2377")
    await addresses._set_advertised(record, "192.0.2.2", "", having(ETH0))
    assert (record.advertise_address, record.advertise_name) == ("192.0.2.2:2377", "")


def test_a_machine_reaches_its_manager_on_loopback_only_if_it_listens_everywhere() -> None:
    assert addresses.local_target("0.0.0.0:99").startswith("127.")
    assert addresses.local_target("192.0.2.2:99") == "192.0.2.2:99"


async def test_the_interface_of_an_address_is_remembered_while_the_address_is_gone() -> None:
    record = NodeRecord(
        listen_address="0.0.0.0:2377", advertise_address="192.0.2.2:2377", data_path_address="192.0.2.2"
    )
    for interfaces in (having(ETH0), having(ETH1)):
        await addresses.note_interfaces(record, interfaces)
        assert record.advertise_interface == "eth0"
