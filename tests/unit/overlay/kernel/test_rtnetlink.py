"""Route netlink messages, byte for byte as pyroute2 0.9.7 writes them."""

import socket

import pytest

from flota.overlay.kernel import links, netlink, rtnetlink

MAC = "02:42:0a:00:01:03"


@pytest.mark.parametrize(
    ("message", "written"),
    [
        (
            links.new_link(
                "a pair",
                [
                    ("IFLA_IFNAME", "t1"),
                    ("IFLA_MTU", 1450),
                    ("IFLA_MASTER", 3),
                    links.veth(
                        [("IFLA_IFNAME", "eth0"), ("IFLA_ADDRESS", MAC), ("IFLA_MTU", 1450), ("IFLA_NET_NS_FD", 9)]
                    ),
                ],
            ),
            "8800000010000106000000000000000000000000000000000100000001000000070003007431000008000400aa05000008000a00"
            "0300000050001200090001007665746800000000400002003c000100000000000000000000000000000000000900030065746830"
            "000000000a00010002420a000103000008000400aa05000008001c0009000000",
        ),
        (
            links.default_route(4, "10.0.0.1"),
            "3400000018000105000000000000000002000000fe04000100000000080005000a000001080004000400000008000f00fe000000",
        ),
        (
            netlink.message(
                netlink.RTM_SETLINK,
                0,
                "a bridge port",
                family=socket.AF_BRIDGE,
                index=5,
                attributes=[
                    (
                        "IFLA_PROTINFO",
                        [
                            ("IFLA_BRPORT_LEARNING", 0),
                            ("IFLA_BRPORT_UNICAST_FLOOD", 0),
                            ("IFLA_BRPORT_MCAST_FLOOD", 0),
                            ("IFLA_BRPORT_BCAST_FLOOD", 0),
                            ("IFLA_BRPORT_NEIGH_SUPPRESS", 1),
                        ],
                    )
                ],
            ),
            "4c000000130001000000000000000000070000000500000000000000000000002c000c80050008000000000005000900000000000500"
            "1b000000000005001e00000000000500200001000000",
        ),
        (
            netlink.put_neighbour("a forwarding entry", socket.AF_BRIDGE, 3, 0xC0, MAC, "10.1.2.3", 6),
            "300000001c00010500000000000000000700000003000000c00006000a00020002420a0001030000080001000a010203",
        ),
    ],
    ids=["pair", "route", "port", "entry"],
)
def test_messages_match_the_reference_bytes(message: netlink.Message, written: str) -> None:
    assert message.data.hex() == written


def test_encode_and_decode_round_trip() -> None:
    data = rtnetlink.encode(
        rtnetlink.RTM_NEWNEIGH,
        0,
        {"family": socket.AF_INET6, "ifindex": 7, "state": 0x80},
        [("NDA_DST", "fd00::9"), ("NDA_LLADDR", MAC)],
    )
    answer = rtnetlink.decode(bytes(data))
    assert answer.attributes == {"NDA_DST": "fd00::9", "NDA_LLADDR": MAC}
    assert answer.fields == {"family": socket.AF_INET6, "ifindex": 7, "state": 0x80, "flags": 0, "type": 0}


@pytest.mark.parametrize("mac", ["", MAC])
@pytest.mark.parametrize("address", ["", "10.1.2.3", "fd00::9"])
def test_the_neighbour_fast_path_matches_the_generic_encoder(mac, address):
    attributes = [(name, value) for name, value in (("NDA_LLADDR", mac), ("NDA_DST", address)) if value]
    fields = {"family": socket.AF_INET6, "ifindex": 7, "state": 0x80, "flags": 2}
    quick = rtnetlink.neighbour(rtnetlink.RTM_DELNEIGH, 5, socket.AF_INET6, 7, 0x80, 2, mac, address)
    assert quick == rtnetlink.encode(rtnetlink.RTM_DELNEIGH, 5, fields, attributes)


def test_unknown_attributes_are_skipped() -> None:
    data = bytes(rtnetlink.encode(rtnetlink.RTM_NEWLINK, 0, {"index": 2}, [("IFLA_IFNAME", "eth0")]))
    unknown = bytes([8, 0, 200, 0, 1, 2, 3, 4])
    assert rtnetlink.decode(data + unknown).attributes == {"IFLA_IFNAME": "eth0"}
    # The kernel never sends a zero-length attribute, but the decoder must not loop on one.
    assert rtnetlink.decode(data + bytes(4)).attributes == {"IFLA_IFNAME": "eth0"}


def test_an_unknown_field_raises_value_error() -> None:
    with pytest.raises(ValueError, match="has no field colour"):
        rtnetlink.encode(rtnetlink.RTM_NEWLINK, 0, {"colour": 1}, [])
