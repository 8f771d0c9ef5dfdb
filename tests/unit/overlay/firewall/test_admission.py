"""The node's firewall decides about published ports, in the real kernel."""

import asyncio
import os
import socket
import subprocess

import pytest

from flota.overlay.firewall import admission
from flota.specs.networks.node_ports import TCP
from flota.v1.objects_pb2 import FirewallExemptions
from tests.unit.overlay.testbed import (
    APP,
    INGRESS,
    OUTSIDE,
    OUTSIDE6,
    changed,
    in_testbed,
    is_readable,
    port,
    service,
    task,
    until,
)

ADDRESSES = {"192.0.2.1": OUTSIDE, "2001:db8::1": OUTSIDE6}
WEB = service("web", INGRESS, ports=[port(8080), port(8081), port(8080, "udp"), port(8081, "udp")])
FAILURE = "its firewall to published ports"
# Longer than the pause between two checks of the node, and than that between two checks without a notification.
CHECK, PERIOD = 1, 11


def exempt(node, *numbers):
    ports = [{"protocol": TCP, "first": number, "last": number} for number in numbers]
    with node.current():
        node.overlay.set_firewall_exemptions(FirewallExemptions(ports=ports))


async def serving(testbed, denied="th dport 8081"):
    node = await testbed.node(INGRESS, APP, WEB)
    exempt(node)
    web = await node.run(task("web5", INGRESS))
    if denied:
        node.drop(f"iifname lan0 {denied}")
    await asyncio.sleep(CHECK)
    return node, web


def reported(node, number):
    """Return `closed`, `bypassed` or nothing, for a TCP port."""
    kinds = zip(("closed", "bypassed"), node.overlay.denied_ports, strict=True)
    return [kind for kind, found in kinds for one in found if one.protocol == TCP and one.first <= number <= one.last]


def tc(node, command):
    with node.entered():
        return subprocess.check_output(["tc", *command.split()], text=True)


def left_over(node):
    return "clsact" in tc(node, "qdisc show dev lo") or "flota-admit" in node.nft("list tables")


@pytest.fixture
def break_tc(tmp_path, monkeypatch):
    (tmp_path / "tc").write_text("#!/bin/sh\necho 'TC classifier not found' >&2; exit 2\n")
    (tmp_path / "tc").chmod(0o755)
    return lambda: monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


@in_testbed
async def test_input_rules_close_and_open_ports_of_both_modes_protocols_and_ip_versions(testbed):
    node, web = await serving(testbed, "th dport { 8081, 9091, 443 }")
    await node.run(task("db6", APP, ports=[port(9090, mode="host"), port(9091, mode="host")]))
    with node.current():
        await node.overlay.ingress.forward_ports([80, 443])
    for number in (80, 443):
        node.segment(INGRESS).listen(number)
    server, outside = web.listen(kind=socket.SOCK_DGRAM), testbed.outside
    for address, source in ADDRESSES.items():
        made = [outside.connect(address, number) for number in (8080, 9090, 80)]
        assert [(one.name, one.source) for one in made] == [("web5", source), ("db6", source), ("ingress", source)]
        assert all(outside.is_dropped(address, number) for number in (8081, 9091, 443))
        outside.dial(address, 8081, socket.SOCK_DGRAM).send(b"denied")
        outside.dial(address, 8080, socket.SOCK_DGRAM).send(b"allowed")
        assert server.recv(9) == b"allowed"
    assert (node.reaches(node.address, 8081), web.reaches(node.address, 9091)) == ("web5", "db6")
    assert (reported(node, 8080), reported(node, 8081)) == ([], ["closed"])

    node.drop(f"ip saddr != {OUTSIDE} tcp dport 8081")
    assert outside.reaches(node.address, 8081) == "web5"


@in_testbed
async def test_forward_rules_see_the_real_interface(testbed):
    node, _ = await serving(testbed, "tcp dport 1")
    chain = "type filter hook forward priority 0; iifname lan0 meta l4proto tcp ct original proto-dst 8081 drop"
    node.nft(f"table inet own {{ chain forward {{ {chain}; }}; }}")
    assert testbed.outside.is_dropped(node.address, 8081)
    assert testbed.outside.reaches(node.address, 8080) == "web5"


@in_testbed
async def test_a_first_datagram_that_is_too_large_for_the_overlay_arrives(testbed):
    node, web = await serving(testbed)
    server = web.listen(kind=socket.SOCK_DGRAM)
    for size in (1460, 20_000):
        client = testbed.outside.dial(node.address, 8080, socket.SOCK_DGRAM)
        # IP_MTU_DISCOVER, IP_PMTUDISC_DONT
        client.setsockopt(socket.IPPROTO_IP, 10, 0)
        client.send(bytes(size))
        assert len(server.recv(size + 1)) == size
    assert not is_readable(server)


@in_testbed
async def test_only_a_node_with_a_firewall_has_the_rules(testbed):
    node, web = await serving(testbed, denied="")
    assert not left_over(node)
    node.drop("tcp dport 8081")
    await asyncio.sleep(CHECK)
    assert testbed.outside.is_dropped(node.address, 8081)
    node.nft("delete table inet test")
    await asyncio.sleep(CHECK)
    assert (left_over(node), testbed.outside.reaches(node.address, 8081)) == (False, "web5")

    node.drop("tcp dport 8081")
    await asyncio.sleep(CHECK)
    await node.detach(web)
    with node.current():
        await node.overlay.leave()
    assert not left_over(node)


@in_testbed
async def test_the_rules_return_after_a_flush_and_cover_a_new_interface(testbed):
    node, _ = await serving(testbed)
    node.nft("flush ruleset")
    node.drop("tcp dport 8081")
    tc(node, "qdisc del dev lo clsact")
    outside = testbed.outside
    outside.ip(f"link add lan1 up type veth peer name lan1 netns {node.path}; address add 198.51.100.2/24 dev lan1")
    node.ip("link set lan1 up; address add 198.51.100.1/24 dev lan1")
    await asyncio.sleep(PERIOD)
    for address in (node.address, "198.51.100.1"):
        assert (outside.reaches(address, 8080), outside.is_dropped(address, 8081)) == ("web5", True)


@in_testbed
async def test_ports_from_before_the_upgrade_bypass_the_firewall_until_their_exemption_ends(testbed):
    node = await testbed.node(INGRESS, WEB)
    await node.run(task("web5", INGRESS))
    node.drop("tcp dport { 8080, 8081 }")

    async def states():
        await asyncio.sleep(CHECK)
        is_open = {number: not testbed.outside.is_dropped(node.address, number) for number in (8080, 8081)}
        return [(is_open[number], *reported(node, number)) for number in is_open]

    await until(states, [(False, "closed"), (False, "closed")])
    exempt(node, 8080)
    await until(states, [(True, "bypassed"), (False, "closed")])
    await node.stop()
    await node.start("web5")
    await asyncio.sleep(CHECK)
    assert testbed.outside.is_dropped(node.address, 8081)
    await node.sync()
    await until(states, [(True, "bypassed"), (False, "closed")])
    exempt(node)
    await until(states, [(False, "closed"), (False, "closed")])


@in_testbed
async def test_only_a_container_of_an_earlier_release_bypasses_the_firewall(testbed):
    node = await testbed.node(APP)
    node.drop("tcp dport { 9090, 9091 }")
    await node.run(changed(task("old5", APP, ports=[port(9090, mode="host")]), service_id=""))
    await node.run(changed(task("new6", APP, ports=[port(9091, mode="host")]), service_id="", obeys_firewall=True))
    await asyncio.sleep(CHECK)
    assert testbed.outside.reaches(node.address, 9090) == "old5"
    assert testbed.outside.is_dropped(node.address, 9091)
    assert [(one.first, one.container) for one in node.overlay.denied_ports[1]] == [(9090, "old")]


@pytest.mark.parametrize("lacking", ["tc", "a module of nftables"])
@in_testbed
async def test_the_firewall_also_decides_on_a_node_that_cannot_copy_packets(testbed, break_tc, monkeypatch, lacking):
    if lacking == "tc":
        break_tc()
    else:
        monkeypatch.setattr(admission, "_RESTORE_FRAGMENTABLE", "add rule netdev missing chain accept\n")
    node = await testbed.node(APP)
    exempt(node)
    await node.run(task("db6", APP))
    node.drop("tcp dport 8081")
    await asyncio.sleep(CHECK)
    assert testbed.failures == set()

    await testbed.assign(INGRESS, WEB)
    await node.run(task("web5", INGRESS))
    outside = testbed.outside
    for address, source in ADDRESSES.items():
        assert outside.connect(address, 8080).source == source
        # An accepted client would pass with its second attempt.
        assert [outside.is_dropped(address, 8081) for _ in range(2)] == [True, True]
    assert reported(node, 8081) == ["closed"]

    node.drop(f"ip saddr != {OUTSIDE} tcp dport 8081")
    await asyncio.sleep(CHECK)
    assert outside.reaches(node.address, 8081) == "web5"
    assert "192.0.2.1 . tcp . 8080" in node.nft("list set ip flota-admit clients"), "the clients stay through a check"
    testbed.failures.remove(FAILURE)

    monkeypatch.undo()
    node.drop("tcp dport 8080")
    await asyncio.sleep(CHECK)
    assert "clients" not in node.nft("list table ip flota-admit")
    assert (outside.is_dropped(node.address, 8080), outside.reaches(node.address, 8081)) == (True, "web5")


@in_testbed
async def test_a_later_failure_of_tc_opens_no_port(testbed, break_tc):
    node, _ = await serving(testbed, "tcp dport { 8081, 8082 }")
    break_tc()
    await testbed.assign(changed(WEB, ports=[*WEB.ports, port(8082)]))
    await asyncio.sleep(PERIOD)
    assert all(testbed.outside.is_dropped(node.address, number) for number in (8081, 8082))
    assert (testbed.outside.reaches(node.address, 8080), reported(node, 8082)) == ("web5", ["closed"])
    testbed.failures.remove(FAILURE)
