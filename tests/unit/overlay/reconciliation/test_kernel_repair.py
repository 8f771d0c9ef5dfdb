"""A node restores what other programs change, in the real kernel."""

import asyncio
import socket
from unittest.mock import Mock

from flota.base import conditions
from flota.overlay.kernel.netlink_monitor import NetlinkMonitor
from tests.unit.overlay.testbed import (
    BACK,
    INGRESS,
    OUTSIDE,
    in_testbed,
    port,
    service,
    task,
    until,
)


async def serving(testbed):
    ports = [port(8080, allow=[OUTSIDE, "::/0"]), port(2377)]
    node = await testbed.node(INGRESS, service("web", INGRESS, ports=ports))
    await testbed.assign(*node.peers(task("far9", INGRESS), node_id="n9", vtep="192.0.2.9"))
    web = await node.run(task("web5", INGRESS))
    await asyncio.sleep(1)
    return node, web


@in_testbed
async def test_the_nodes_namespace_is_restored_at_once_and_connections_survive(testbed):
    node, web = await serving(testbed)
    before, uplink = node.snapshot(), node.links()["fl-ingress"].index
    connections = [testbed.outside.connect(address, 8080) for address in (node.address, "2001:db8::1")]
    server = testbed.outside.listen(53, OUTSIDE, socket.SOCK_DGRAM)
    node.nft("flush ruleset")
    for connection in connections:
        connection.client.send(b"x")
        assert connection.accepted.recv(1) == b"x"
    flow = web.dial(OUTSIDE, 53, socket.SOCK_DGRAM)
    flow.send(b"without masquerade")
    await asyncio.sleep(1.5)
    await until(lambda: flow.send(b"x") and server.recvfrom(99)[1][0] == node.address)
    assert (node.snapshot(), node.links()["fl-ingress"].index) == (before, uplink)
    node.sysctl("ipv4.conf.lan0.forwarding", 0)
    for run, *damage in (
        (node.ip, "rule delete priority 30000; route flush table 987258", "-6"),
        (node.nft, "flush map inet flota published"),
        (node.nft, "flush map inet flota nodes"),
        (node.nft, "delete table inet flota-allow"),
        (node.nft, "flush chain inet flota postrouting; add chain inet flota foreign"),
        (node.ip, "link delete fl-ingress"),
        (node.ip, "address flush dev fl-ingress"),
    ):
        run(*damage)
        await asyncio.sleep(1.5)
        assert node.snapshot() == before, damage
    assert node.reaches("127.0.0.1", 8080) == node.reaches("::1", 8080) == "web5"


@in_testbed
async def test_a_networks_namespace_is_restored_every_minute_and_by_a_new_worker(testbed):
    node, _ = await serving(testbed)
    segment = node.segment(INGRESS)
    before = segment.snapshot()
    segment.ip("link delete vxlan0; address flush dev br0; route delete default")
    segment.nft("flush ruleset")
    segment.sysctl("ipv4.ip_forward", 0)
    await asyncio.sleep(45)
    assert "vxlan0" not in segment.links()
    await asyncio.sleep(30)
    assert segment.snapshot() == before
    # With both entries and rules gone, the repair takes two attempts.
    testbed.failures.discard("the repair of network ingress")

    await node.stop()
    node.nft("flush ruleset")
    segment.ip("link delete out0; link set vxlan0 nomaster; route flush table 3221225993")
    segment.nft("delete table netdev flota")
    await node.start("web5")
    await node.sync()
    await asyncio.sleep(1)
    assert segment.snapshot() == before
    assert testbed.outside.reaches(node.address, 8080) == "web5"


@in_testbed
async def test_a_refused_change_brings_the_repair_forward(testbed):
    node = await testbed.node(INGRESS)
    await node.run(task("web5", INGRESS))
    await asyncio.sleep(12)
    node.segment(INGRESS).nft("delete table inet flota")
    await testbed.assign(service("web", INGRESS, ports=[port(8080)]))
    await asyncio.sleep(2)
    assert testbed.outside.reaches(node.address, 8080) == "web5"
    await asyncio.sleep(conditions.PERSISTENCE)
    assert not conditions.listed()
    testbed.failures.remove("published ports")


@in_testbed
async def test_rules_and_links_that_are_correct_are_left_alone(testbed):
    node = await testbed.node(BACK, service("web", BACK, 100, allow_from=["db"]))
    web = await node.run(task("web5", BACK, ports=[port(90, mode="host", allow=[OUTSIDE])]))
    uplink, on_rules, monitors = node.links()["fl-back"].index, Mock(), []
    for place in (node, node.segment(BACK), web):
        with place.entered():
            monitors.append(NetlinkMonitor(on_rules, Mock()))
    await testbed.assign(*node.peers(task("other6", BACK)))
    await node.overlay.withdrawn()
    await asyncio.sleep(70)
    for monitor in monitors:
        monitor.close()
    assert (on_rules.call_count, node.links()["fl-back"].index) == (0, uplink)
    node.ip("link set fl-back down")
    await asyncio.sleep(1)
    assert testbed.outside.reaches(node.address, 90) == "web5"
