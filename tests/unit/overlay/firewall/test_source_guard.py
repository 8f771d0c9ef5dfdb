"""Which frames a task may send, in the real kernel."""

import re
import socket
import struct
from ipaddress import ip_address

from tests.unit.overlay.testbed import (
    APP,
    BACK,
    changed,
    in_testbed,
    network,
    task,
    until,
)


def packed(address):
    return ip_address(address).packed


def ipv4(source):
    header = struct.pack("!BxH4xBB2x", 0x45, 20, 64, 253) + packed(source) + packed("10.0.1.9")
    return b"\x08\x00" + header


def icmpv6(source, kind=128, target="::"):
    header = struct.pack("!IHBB", 6 << 28, 24, 58, 255) + packed(source) + packed("fd00:1::9")
    return b"\x86\xdd" + header + struct.pack("!B7x", kind) + packed(target)


def arp(mac, source):
    return bytes.fromhex("0806 0001 0800 0604 0002") + mac + packed(source) + bytes(10)


OWN, OTHER, GATEWAY = map(bytes.fromhex, ("02420a000105", "02420a000109", "0266c0000201"))
TO_TASK = OTHER + OWN
OF_EVERY_TASK = {
    "own IPv4": TO_TASK + ipv4("10.0.1.5"),
    "own IPv6": TO_TASK + icmpv6("fd00:1::5"),
    "own link-local": TO_TASK + icmpv6("fe80::42:aff:fe00:105"),
    "own ARP": TO_TASK + arp(OWN, "10.0.1.5"),
    "own advertisement": TO_TASK + icmpv6("fd00:1::5", 136, "fd00:1::5"),
}
OF_ROUTERS = {
    "lower IPv4": TO_TASK + ipv4("10.0.0.255"),
    "higher IPv4": TO_TASK + ipv4("10.0.2.0"),
    "foreign IPv6": TO_TASK + icmpv6("fd00:2::5"),
    "foreign ARP": TO_TASK + arp(OWN, "10.0.2.0"),
    "auxiliary": TO_TASK + ipv4("10.0.1.200"),
}
OF_NO_TASK = {
    "MAC": OTHER + GATEWAY + ipv4("10.0.1.5"),
    "IPv4": TO_TASK + ipv4("10.0.1.6"),
    "IPv6": TO_TASK + icmpv6("fd00:1::6"),
    "link-local": TO_TASK + icmpv6("fe80::1"),
    "ARP": TO_TASK + arp(OWN, "10.0.1.6"),
    "advertisement": TO_TASK + icmpv6("fd00:1::5", 136, "fd00:1::6"),
    "advertisement's source": TO_TASK + icmpv6("fd00:1::6", 136, "fd00:1::5"),
    "router advertisement": TO_TASK + icmpv6("fd00:1::5", 134),
    "redirect": TO_TASK + icmpv6("fd00:2::5", 137),
    "foreign through the gateway": GATEWAY + OWN + ipv4("10.0.2.0"),
    **{f"{name} in another protocol": TO_TASK + b"\x88\xb5" + frame[14:] for name, frame in OF_EVERY_TASK.items()},
}


async def assert_passing(sender, segment, expected):
    """Send every frame. A second chain on the bridge port records those that pass, by their lengths."""
    hook = f"type filter hook ingress device t{sender.name} priority 9"
    segment.nft(f"""table netdev test {{
        set lengths {{ typeof meta length; flags dynamic; }}
        chain record {{ {hook}; meta length >= 500 add @lengths {{ meta length }} drop; }}
    }}""")
    frames, link = OF_NO_TASK | OF_ROUTERS | OF_EVERY_TASK, sender.socket(socket.AF_PACKET, socket.SOCK_RAW)

    def passing():
        for length, frame in enumerate(frames.values(), 500):
            link.sendto(frame.ljust(14 + length, b"\0"), ("eth0", 0))
        lengths = re.findall(r"\b5\d\d\b", segment.nft("list set netdev test lengths"))
        return {list(frames)[int(length) - 500] for length in lengths}

    await until(lambda: passing() >= set(expected))
    assert passing() == set(expected)
    segment.nft("delete table netdev test")


@in_testbed
async def test_a_task_sends_only_from_its_own_addresses_and_a_router_poses_as_no_task(testbed):
    place = changed(APP, ipam=[changed(APP.ipam[0], reserved={"vip": "10.0.1.200"}), APP.ipam[1]])
    node = await testbed.node(place)
    assert node.overlay.enforces_policy
    segment, db, web = node.segment(APP), await node.run(task("db9", APP)), await node.run(task("web5", APP))
    await assert_passing(web, segment, OF_EVERY_TASK)
    db.ip("route add 10.0.1.5 via 10.0.1.1")
    assert db.is_dropped("10.0.1.5")
    await node.detach(web)
    router = await node.run(task("router5", APP, capability_add=["CAP_NET_ADMIN"]))
    await assert_passing(router, segment, OF_EVERY_TASK | OF_ROUTERS)
    grown = changed(place, ipam=[*place.ipam, *BACK.ipam])
    await testbed.assign(grown)
    await assert_passing(router, segment, {*OF_EVERY_TASK, *OF_ROUTERS} - {"higher IPv4", "foreign ARP"})
    assert "tweb5" not in segment.nft("list chains")

    await node.stop()
    segment.nft("delete table netdev flota")
    await testbed.assign(place)
    await node.start("router5")
    await node.sync()
    await assert_passing(router, segment, OF_EVERY_TASK | OF_ROUTERS)
    await node.detach(router)
    router = await node.run(task("router5", network(1, "app", ipv6=False), capability_add=["CAP_NET_ADMIN"]))
    await assert_passing(router, segment, {"own IPv4", "own ARP", *OF_ROUTERS})
