"""Datagrams from outside that are larger than a network's MTU, in the real kernel."""

import asyncio
import socket

import pytest
from structlog.testing import capture_logs

from flota.overlay.firewall import rules
from flota.v1.dispatcher_pb2 import NetworkPeer
from tests.unit.overlay.testbed import APP, INGRESS, in_testbed, is_readable, port, service, task

WEB = service("web", INGRESS, ports=[port(8080, "udp")])
# The largest payload on a link with an MTU of 1500.
LARGE = 1472
_IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE = 10, 3


def client_of(testbed):
    """Return an unconnected socket. It sets "don't fragment" and the ID 0, and ignores ICMP."""
    client = testbed.outside.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
    return client


def is_echoed(testbed, node, server, number=8080):
    """Whether a flow's first two large datagrams arrive, and so do their answers."""
    client = client_of(testbed)
    for data in (b"a" * LARGE, b"b" * LARGE):
        client.sendto(data, (node.address, number))
        if not is_readable(server, 1):
            return False
        server.sendto(*server.recvfrom(LARGE + 1))
        assert client.recv(LARGE + 1) == data
    return True


async def serving(node):
    return (await node.run(task("web5", INGRESS))).listen(kind=socket.SOCK_DGRAM)


async def entry_node(testbed):
    """Add a node that forwards the published port to the first one."""
    node = await testbed.node()
    await testbed.assign(NetworkPeer(network_id=INGRESS.id, node_id=node.name, vtep=node.address))
    return node


@in_testbed
async def test_large_datagrams_pass_in_both_modes_through_each_node_and_a_firewall(testbed):
    near, far = await testbed.node(INGRESS, APP, WEB), await entry_node(testbed)
    server = await serving(near)
    in_host_mode = (await near.run(task("db6", APP, ports=[port(9090, "udp", "host")]))).listen(kind=socket.SOCK_DGRAM)
    for protected in ((), (near, far)):
        for node in protected:
            node.drop("tcp dport 1")
        await asyncio.sleep(1)
        assert is_echoed(testbed, near, server)
        assert is_echoed(testbed, far, server)
        assert is_echoed(testbed, near, in_host_mode, 9090)


@in_testbed
async def test_an_ipv6_client_loses_a_large_datagram_and_learns_the_mtu(testbed):
    node = await testbed.node(INGRESS, WEB)
    server, client = await serving(node), testbed.outside.dial("2001:db8::1", 8080, socket.SOCK_DGRAM)
    # The MTU is 1450, and the headers take 48 bytes.
    client.send(bytes(1403))
    with pytest.raises(OSError, match="too long"):
        client.recv(1)
    for size in (1402, 1403):
        client.send(bytes(size))
        assert len(server.recv(LARGE)) == size


@in_testbed
async def test_one_lost_fragment_costs_one_datagram(testbed):
    near, far = await testbed.node(INGRESS, WEB), await entry_node(testbed)
    server, client = await serving(near), client_of(testbed)
    near.drop("udp dport 4789 meta length > 1000 numgen inc mod 1000 0")
    sent = [bytes([number]) * LARGE for number in range(4)]
    for data in sent:
        client.sendto(data, (far.address, 8080))
    assert sorted(server.recv(LARGE + 1) for _ in sent[1:]) == sent[1:]


@in_testbed
async def test_the_rule_returns_with_the_uplink_and_reaches_the_networks_of_an_earlier_release(testbed):
    node = await testbed.node(INGRESS, WEB)
    server = await serving(node)
    node.segment(INGRESS).ip("link delete out0")
    await asyncio.sleep(11)
    assert is_echoed(testbed, node, server)

    await node.stop()
    node.segment(INGRESS).nft("delete table netdev flota-fragments")
    assert not is_echoed(testbed, node, server)
    await node.start("web5")
    await node.sync()
    await asyncio.sleep(1)
    assert is_echoed(testbed, node, server)


@in_testbed
async def test_a_network_works_on_a_kernel_that_refuses_the_rule(testbed, monkeypatch):
    monkeypatch.setattr(rules, "fragmentation_rules", lambda: "flush table netdev missing")
    with capture_logs() as logs:
        node = await testbed.node(INGRESS, WEB)
        await serving(node)
        await asyncio.sleep(75)
    assert testbed.receiver(testbed.outside.dial(node.address, 8080, socket.SOCK_DGRAM)) == "web5"
    assert [entry["event"] for entry in logs].count("large datagrams may not reach tasks") == 1
