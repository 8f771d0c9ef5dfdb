"""A node's networks from its first task until it leaves, in the real kernel."""

import asyncio
import os
import re
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.overlay.kernel.sock_diag import Reach
from flota.specs.networks.listening_ports import UDP
from tests.cluster.waiting import wait_until
from tests.unit.overlay.testbed import (
    APP,
    BACK,
    INGRESS,
    INTERNAL,
    OUTSIDE,
    OUTSIDE6,
    REFUSED,
    changed,
    descriptors,
    in_testbed,
    port,
    service,
    task,
)


@in_testbed
async def test_tasks_reach_their_own_networks_and_the_outside_and_nothing_remains_of_them(testbed):
    node = await testbed.node(APP, BACK, INTERNAL)
    other, before = await testbed.node(), node.snapshot()
    remote = await other.run(task("web6", APP))
    web = await node.run(task("web5", INTERNAL, APP, hosts=["host-gateway node"]))
    db, vault = await node.run(task("db7", BACK)), await node.run(task("vault8", INTERNAL))
    testbed.outside.listen()
    node.listen()
    sources = {
        "10.0.1.6": "10.0.1.5",
        "fd00:1::6": "fd00:1::5",
        "10.0.3.8": "10.0.3.5",
        OUTSIDE: "192.0.2.1",
        OUTSIDE6: "2001:db8::1",
    }
    assert {address: web.connect(address).source for address in sources} == sources
    gateway = web.sandbox.hosts[-1].split()[0]
    assert gateway in node.addresses("fl-app")
    assert web.reaches(gateway) == "n1"
    assert db.is_dropped("10.0.1.5")
    assert vault.routes() == {"10.0.3.0/24": "eth0"}
    assert (node.segment(INTERNAL).routes(), node.segment(INTERNAL).addresses("br0")) == ({}, set())
    assert [await host.resolve("web") for host in (remote, db)] == [["10.0.1.5", "10.0.1.6"], "NXDOMAIN"]
    assert await node.overlay.attach(web.task) == web.sandbox
    assert [record.service_annotations.name for record in node.overlay.attached()] == ["web", "db", "vault"]
    assert (node.overlay.name_of("app"), node.overlay.name_of("other")) == ("app", "")
    subnets = {ipam.subnet for place in (APP, BACK, INTERNAL) for ipam in place.ipam}
    assert set(node.overlay.occupied()) == {"192.0.2.0/24", "2001:db8::/64", "192.0.2.1", "192.0.2.2", *subnets}

    await node.detach(web)
    assert vault.is_dropped("10.0.3.5")
    assert node.files() == {"db7", "vault8", "net-back", "net-internal"}
    for host in (db, vault, web):
        await node.detach(host)
    assert (node.snapshot(), node.files()) == (before, set())


@in_testbed
async def test_a_new_worker_keeps_its_tasks_connected_and_removes_all_others(testbed):
    published = service("web", INGRESS, ports=[port(8080), port(8081, allow=["10.9.9.9"])])
    node = await testbed.node(APP, BACK, INGRESS, published, service("web", APP, 100))
    remote = node.peers(task("far9", APP, INGRESS), node_id="n9", vtep="192.0.2.9")
    await testbed.assign(*remote)
    web = await node.run(task("web5", APP, INGRESS, ports=[port(90, mode="host", host_address="192.0.2.1")]))
    places = node, node.segment(APP), node.segment(INGRESS)
    before, files = [place.snapshot() for place in places], node.files()
    await node.run(task("db6", BACK, APP))
    connections = testbed.outside.connect(node.address, 8080), web.connect("10.0.1.100")
    await node.stop()
    for leftover in ("netns/crashed", "netns/net-crashed", "overlay/unmounted"):
        (node.directory / leftover).touch()
    node.nft("flush set inet flota peers")
    node.sysctl("ipv6.conf.all.forwarding", 0)

    await node.start("web5", "unmounted")
    assert (node.files(), node.snapshot()) == (files, before[0])
    assert await web.resolve("far") == ["10.0.1.9"]
    assert web.is_dropped("10.0.1.6")
    await node.sync()
    await asyncio.sleep(11)
    assert [place.snapshot() for place in places] == before
    for connection in connections:
        connection.client.send(b"x")
        assert connection.accepted.recv(1) == b"x"

    await node.stop()
    await testbed.remove(*remote, service("web", APP))
    await testbed.assign(changed(published, ports=[port(8081)]))
    await node.start("web5")
    await node.sync()
    assert [testbed.outside.reaches(node.address, number) for number in (8080, 8081, 90)] == [REFUSED, "web5", "web5"]
    assert await web.resolve("far") == "NXDOMAIN"
    assert "vip_" not in web.nft("list ruleset")
    assert not [fact for fact in node.segment(INGRESS).snapshot() if re.search("192.0.2.9|8080|fwmark", fact)]
    await node.overlay.adopt({"web5"})
    assert node.files() == files
    await node.overlay.adopt(set())
    assert node.files() == {".held", "net-ingress"}


def holds_namespaces(count):
    """Wait in real time, because a new thread that closes sockets opens a namespace for a moment."""
    wait_until(lambda: len(descriptors("net:")) == count, f"{count} descriptors of namespaces are open", 10)


@in_testbed
async def test_a_node_has_rules_and_the_ingress_network_only_while_it_is_in_a_swarm(testbed):
    node = await testbed.node(node_id="", local_address="127.0.0.1", linger=60)
    before, spares = node.snapshot(), len(descriptors("net:"))
    assert node.nft("list tables") == ""
    await node.overlay.enroll("n1", node.address, 4790)
    await asyncio.sleep(2)
    assert "udp dport 4790" in node.nft("list ruleset")
    assert (node.overlay.view().node_id, node.overlay.view().port, node.overlay.listen_address) == (
        "n1",
        4790,
        node.address,
    )
    holds_namespaces(spares + 8)
    await testbed.assign(INGRESS, BACK)
    db = await node.run(task("db5", BACK))
    assert db.reaches("127.0.0.1") == "db5"
    holds_namespaces(spares + 7)
    await asyncio.sleep(2)
    holds_namespaces(spares + 8)
    await node.detach(db)
    assert node.files() == {".held", "net-ingress", "net-back"}
    await node.overlay.leave()
    await node.settle()
    assert (node.snapshot(), node.files()) == (before, set())
    holds_namespaces(spares)
    assert (node.overlay.view().node_id, node.overlay.listen_address) == ("", "127.0.0.1")


@in_testbed
async def test_listening_ports_are_those_of_the_task_and_udp_counts_only_if_published_or_declared(testbed):
    node = await testbed.node(APP)
    web = await node.run(changed(task("web5", APP), target_ports={"udp 53": 53, "udp 55": 55, "tcp 54": 54}))
    on_host = changed(web.task, id="host", networks=[{"network_id": "host"}])
    assert (await node.overlay.attach(on_host)).netns is None
    node.listen()
    for host, local in ((web, web.task), (node, on_host)):
        for number, address in enumerate(("0.0.0.0", "127.0.0.1", "::1", "::ffff:127.0.0.1"), 81):
            host.listen(number, address)
        for number, address in ((53, "::"), (54, "0.0.0.0"), (55, "127.0.0.1")):
            host.listen(number, address, socket.SOCK_DGRAM)
        assert await node.overlay.listening_ports(local, [os.getpid()]) == {80, 81, UDP + 53}
        assert await node.overlay.loopback_ports(local, [os.getpid()]) - {61053} == {82, 83, 84, UDP + 55}
        declared = changed(local, declares_ports=True, awaited_ports=[UDP + 54])
        assert UDP + 54 in await node.overlay.listening_ports(declared, [os.getpid()])
    assert await node.overlay.listening_ports(on_host, []) == set()
    for host, holds in ((100, True), (100, False), (0, True)):
        await testbed.assign(service("web", APP, host, holds_connections=holds))
        assert node.overlay.holds_connections(web.task) == bool(host and holds)
    assert not node.overlay.holds_connections(on_host)


@in_testbed
async def test_tasks_run_without_ipv6_source_checks_and_wireguard(testbed, monkeypatch):
    monkeypatch.setattr("flota.overlay.kernel.namespaces._IPV6", Path("/run/absent"))
    monkeypatch.setattr("flota.overlay.kernel.nft_messages._NETDEV_FAMILY", 99)
    monkeypatch.setattr("flota.overlay.wireguard.mesh.shutil", SimpleNamespace(which=lambda name: None))
    node = await testbed.node(APP)
    web = await node.run(task("web5", APP))
    await node.stop()
    await node.start("web5")
    await node.sync()
    await asyncio.sleep(1)
    assert (web.addresses("eth0"), web.reaches("10.0.1.1"), "::1" in node.ip("rule", "-6")) == (
        {"10.0.1.5"},
        REFUSED,
        False,
    )
    overlay = node.overlay
    assert (overlay.enforces_policy, overlay.encryption.public_keys, overlay.wan.reach([]).HasField("key")) == (
        False,
        [],
        False,
    )
    await overlay.leave()


@in_testbed
async def test_a_connection_of_a_task_to_itself_is_found_after_it_has_closed(testbed):
    node = await testbed.node(APP)
    web = await node.run(task("web5", APP))
    web.listen(9000, "0.0.0.0")
    web.listen(9100, "0.0.0.0")
    (await node.overlay.connect(web.task, "127.0.0.1", 9000)).close()
    assert await node.overlay.inner_connections(web.task) & {9000, 9100} == {9000}


@pytest.mark.parametrize("port", [80, 7000, None])
@in_testbed
async def test_a_task_s_own_connections_wait_only_for_held_ports_and_after_a_client_has_connected(testbed, port):
    node = await testbed.node(APP)
    web, client = await node.run(task("web5", APP)), await node.run(task("client6", APP))
    web.listen(7000)
    earlier = client.connect("10.0.1.5", 80)
    await node.overlay.hold_inner_connections(web.task, {9000, 9001}, {80, 81})
    # None of these is a client that has connected.
    assert (web.reaches("10.0.1.5", 80), web.reaches("10.0.1.6", 80)) == ("web5", "client6")
    assert client.reaches("10.0.1.5", 81) == REFUSED
    assert web.reaches("127.0.0.1", 9000) == REFUSED

    if port:
        assert client.reaches("10.0.1.5", port) == "web5"
    else:
        earlier.client.send(b"?")
        assert earlier.accepted.recv(1) == b"?"
    for address in ("127.0.0.1", "127.0.0.2", "::1", "10.0.1.5"):
        assert web.is_dropped(address, 9000)
        assert web.reaches(address, 9100) == REFUSED
    await node.overlay.hold_inner_connections(web.task, {9000}, {80, 81})
    assert web.reaches("127.0.0.1", 9001) == REFUSED
    with web.dial("127.0.0.1", 9000):
        assert await node.overlay.waiting_inner_connections(web.task) & {80, 9000, 9001} == {9000}
    await node.overlay.hold_inner_connections(web.task, set(), {80, 81})
    assert web.reaches("127.0.0.1", 9000) == REFUSED


@in_testbed
async def test_an_ipv6_only_socket_counts_only_if_clients_can_reach_it(testbed):
    node = await testbed.node(APP, BACK)
    for name, network, counts in (("web5", APP, True), ("db5", BACK, False)):
        host = await node.run(changed(task(name, network), target_ports={"udp 53": 53}))
        with host.entered(), socket.create_server(("::", 81), family=socket.AF_INET6):
            with socket.create_server(("::", 82), family=socket.AF_INET6), socket.create_server(("0.0.0.0", 82)):
                assert await node.overlay.listening_ports(host.task, []) == ({80, 81, 82} if counts else {80, 82})
                assert await node.overlay.loopback_ports(host.task, []) & {81, 82} == (set() if counts else {81})
            assert await node.overlay.listening_ports(changed(host.task, ipv4_ports=[80, 81]), []) == {80}
        if counts:
            host.listen(53, "fd00:1::5", socket.SOCK_DGRAM)
            assert (await node.overlay.bound_ports(host.task, []))[Reach.IPV6_ONLY] == {UDP + 53}
