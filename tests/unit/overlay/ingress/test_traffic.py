"""Where the packets to published ports go, in the real kernel."""

import asyncio
import os
import socket
from unittest.mock import Mock

import pytest

from flota.overlay.errors import (
    PortTaken,
)
from flota.overlay.ingress import floating_addresses, node_listeners
from flota.overlay.kernel.announcements import announce
from tests.unit.overlay.inputs import a_change
from tests.unit.overlay.testbed import (
    APP,
    BACK,
    INGRESS,
    INTERNAL,
    OUTSIDE,
    OUTSIDE6,
    REFUSED,
    changed,
    in_testbed,
    in_threaded_testbed,
    port,
    service,
    task,
    until,
)


@in_testbed
async def test_every_node_leads_to_the_ready_tasks_which_see_the_clients_address(testbed):
    published = service("web", INGRESS, ports=[port(8080)])
    node, other, outside = await testbed.node(INGRESS, published), await testbed.node(), testbed.outside
    near, far = await node.run(task("web5", INGRESS)), await other.run(task("web6", INGRESS))
    await node.run(task("db7", INGRESS))
    to_far = []
    for address, source in ((node.address, OUTSIDE), ("2001:db8::1", OUTSIDE6)):
        connections = [outside.connect(address, 8080) for _ in range(2)]
        assert {(made.name, made.source) for made in connections} == {("web5", source), ("web6", source)}
        to_far += [made for made in connections if made.name == "web6"]
    assert all(map(near.is_dropped, ("10.0.9.6", "10.0.9.7")))

    ingress = await node.overlay.ingress.forward_ports([443])
    proxy = node.segment(INGRESS)
    proxy.listen(443)
    assert (outside.reaches(node.address, 443), proxy.connect("10.0.9.6").source) == (
        "ingress",
        ingress.node_addresses[4],
    )
    assert await node.overlay.ingress.inside(lambda: os.stat("/proc/thread-self/ns/net").st_ino) == ingress.inode

    node.overlay.apply([a_change(changed(far.peers[0], ready=False))], complete=False)
    await node.overlay.withdrawn()
    assert {node.reaches(address, 8080) for address in ("127.0.0.1", "::1") * 2} == {"web5"}
    await node.settle()
    for connection in to_far:
        connection.client.send(b"x")
        assert connection.accepted.recv(1) == b"x"
    await testbed.remove(*far.peers)
    for connection in to_far:
        with pytest.raises(ConnectionResetError):
            connection.client.recv(1)
    await testbed.assign(changed(near.peers[0], ready=False))
    assert outside.reaches(node.address, 8080) == REFUSED
    await testbed.assign(changed(published, holds_connections=True))
    assert outside.is_dropped(node.address, 8080)


@in_testbed
async def test_a_udp_flow_always_leads_to_the_current_owner_of_its_port(testbed):
    node = await testbed.node(INGRESS, BACK)
    node.listen(5000, kind=socket.SOCK_DGRAM)
    first, second, db = [await node.run(task(name, INGRESS), ready=name != "web6") for name in ("web5", "web6", "db7")]
    for host in (first, second, db):
        host.listen(kind=socket.SOCK_DGRAM)
    flows = [testbed.outside.dial(address, 5000, socket.SOCK_DGRAM) for address in (node.address, "2001:db8::1")]

    def receivers():
        return list(map(testbed.receiver, flows))

    assert receivers() == ["n1", "n1"]
    await testbed.assign(service("web", INGRESS, ports=[port(5000, "udp")]))
    assert receivers() == ["web5", "web5"]
    await testbed.assign(changed(first.peers[0], ready=False), changed(second.peers[0], ready=True))
    await testbed.remove(*first.peers)
    assert receivers() == ["web5", "web5"]
    await node.detach(first)
    assert receivers() == ["web6", "web6"]
    await testbed.assign(service("web", INGRESS), service("db", INGRESS, ports=[port(5000, "udp")]))
    assert receivers() == ["db7", "db7"]
    await node.stop()
    await testbed.assign(
        service("db", INGRESS), service("web", INGRESS, ports=[port(5000, "udp", host_address=node.address)])
    )
    await node.start("web6", "db7")
    await node.sync()
    assert receivers() == ["web6", "n1"]
    await testbed.assign(service("web", INGRESS))
    assert receivers() == ["n1", "n1"]


@in_testbed
async def test_a_host_port_leads_to_its_oldest_holder_on_each_address(testbed):
    node, outside = await testbed.node(APP, INTERNAL), testbed.outside
    node.ip("address add 192.0.2.11/24 dev lan0")

    def holder(name, number, **fields):
        return task(name, INTERNAL, APP, ports=[port(number, mode="host", **fields), port(8080)])

    old, _ = await node.run(holder("web5", 90)), await node.run(holder("web6", 90))
    addresses = {"a7": "192.0.2.1", "b8": "192.0.2.11", "c9": "2001:db8::1"}
    for name, address in addresses.items():
        await node.run(holder(name, 91, host_address=address))
    bound = await node.run(holder("bound10", 92, interface="lan0", allow=[OUTSIDE]))
    assert [(held.host_address, held.interface) for held in bound.sandbox.ports] == [
        (at, "") for at in addresses.values()
    ]
    await node.overlay.withdrawn()
    for name, address in addresses.items():
        assert [outside.reaches(address, number) for number in (90, 91, 8080)] == ["web5", name, REFUSED]
    assert (outside.reaches(node.address, 92), outside.is_dropped("2001:db8::1", 92)) == ("bound10", True)
    await node.detach(old)
    assert outside.reaches(node.address, 90) == "web6"

    node.listen(93, "0.0.0.0")
    node.listen(94, "::1", socket.SOCK_DGRAM)
    assert [node.overlay.ingress.is_free(number) for number in (93, 94)] == [False, True]
    for number, fields, reason in (
        (90, {}, "already allocated"),
        (91, {}, "already allocated"),
        (90, {"host_address": node.address}, "already allocated"),
        (93, {}, "listens there"),
        (93, {"host_address": node.address}, "listens there"),
        (94, {"protocol": "udp"}, "listens there"),
        (95, {"host_address": "192.0.2.99"}, "no address of this node"),
        (95, {"interface": "lan1"}, "no address on an interface"),
    ):
        with pytest.raises(PortTaken, match=reason):
            await node.overlay.attach(changed(holder("box11", number, **fields), service_id=""))
    assert (await node.run(holder("box11", 90, last_published_port=94))).sandbox.ports == (port(94, mode="host"),)


@in_testbed
async def test_a_port_follows_its_allow_list_and_the_addresses_of_its_interface(testbed):
    ports = [port(81, allow=[OUTSIDE]), port(82, allow=[OUTSIDE6, "192.0.2.1"]), port(83, interface="lan0")]
    node, outside = await testbed.node(INGRESS, service("web", INGRESS, ports=ports)), testbed.outside
    web = await node.run(task("web5", INGRESS))
    for client, address, allowed, denied in (
        (outside, node.address, 81, 82),
        (outside, "2001:db8::1", 82, 81),
        (web, node.address, 82, 81),
    ):
        assert (client.reaches(address, allowed), client.is_dropped(address, denied)) == ("web5", True)
    assert [node.reaches("127.0.0.1", number) for number in (81, 83)] == ["web5", REFUSED]
    await asyncio.sleep(1)
    node.ip("address add 192.0.2.11/24 dev lan0")
    await asyncio.sleep(1)
    assert outside.reaches("192.0.2.11", 83) == outside.reaches("2001:db8::1", 83) == "web5"
    await testbed.assign(service("web", INGRESS, ports=[port(82)]))
    assert [outside.reaches(node.address, number) for number in (81, 82, 83)] == [REFUSED, "web5", REFUSED]
    assert "flota-allow" not in node.nft("list tables")


@in_testbed
async def test_ssh_the_local_resolver_and_traffic_between_nodes_stay_with_the_node(testbed):
    node, other, outside = await testbed.node(INGRESS), await testbed.machine(), testbed.outside
    await node.run(task("web5", INGRESS))
    ssh, *_ = [node.listen(number) for number in (22, 2377, 9323, 9324)]
    node.listen(53, "127.0.0.53")
    for number in (40000, 51820):
        node.listen(number, "::ffff:192.0.2.1", socket.SOCK_DGRAM)
    node.dial(OUTSIDE, kind=socket.SOCK_DGRAM)
    ports = [port(number, allow=[OUTSIDE, "127.0.0.1"]) for number in (22, 53, 2377, 9323)]
    await testbed.assign(service("web", INGRESS, ports=ports))
    assert [outside.reaches(node.address, number) for number in (22, 53, 2377)] == ["n1", "web5", "web5"]
    await testbed.assign(*other.peers(task("db6", INGRESS)))
    assert {other.reaches(node.address, 2377), other.reaches(node.address, 22), node.reaches("127.0.0.53", 53)} == {
        "n1"
    }
    ssh.close()
    await asyncio.sleep(12)
    assert outside.reaches(node.address, 22) == "web5"
    listeners = node.overlay.node_listeners()
    assert [(found.port, found.address) for found in listeners] == [
        (53, "127.0.0.53"),
        (9323, ""),
        (40000, node.address),
        (51820, node.address),
    ]
    assert all(found.program for found in listeners)


@in_threaded_testbed
async def test_the_proxy_protocol_names_the_client_also_after_a_restart(testbed):
    node, outside = await testbed.node(APP), testbed.outside
    web = await node.run(task("web5", APP, ports=[port(90, mode="host", proxy_protocol="PROXY_PROTOCOL_V1")]))
    first = outside.connect(node.address, 90)
    assert first.accepted.recv(99).decode() == f"PROXY TCP4 {OUTSIDE} 10.0.1.5 {first.client.getsockname()[1]} 80\r\n"
    await node.stop()
    assert first.client.recv(1) == first.accepted.recv(1) == b""
    await node.start("web5")
    second = outside.connect("2001:db8::1", 90)
    assert second.accepted.recv(99).decode().startswith(f"PROXY TCP6 {OUTSIDE6} fd00:1::5 ")
    with await node.overlay.connect(web.task, "::1", 80):
        web.server.close()
    assert outside.dial(node.address, 90).recv(1) == b""
    await node.detach(web)
    assert second.accepted.recv(1) == b""


@in_testbed
async def test_floating_addresses_are_held_in_their_subnet_and_announced(testbed, monkeypatch):
    monkeypatch.setattr(floating_addresses, "_LIFETIME", 600)
    node, wanted = await testbed.machine(), ["192.0.2.9/24", "2001:db8::9/64"]
    node.ip("address add 10.1.0.0/31 dev lan0; address add 10.2.0.1/24 dev lo")
    own = node.addresses("lan0")
    assert floating_addresses.hold([*wanted, "10.1.0.1/31", "10.2.0.2/24"]) == dict.fromkeys(wanted, "lan0")
    assert floating_addresses.subnets() == ["192.0.2.0/24", "2001:db8::/64"]
    assert "2001:db8::9/128 scope global nodad deprecated" in node.ip("address")
    for address in wanted:
        testbed.outside.ip(f"neighbour add {address[:-3]} lladdr 02:00:00:00:00:99 dev lan0 nud stale")

    def is_announced():
        for address in wanted:
            announce(address, "lan0")
        return testbed.outside.ip("neighbour").count(f"9 dev lan0 lladdr {node.links()['lan0'].mac}") == 2

    await until(is_announced)
    floating_addresses.hold(wanted[:1])
    assert node.addresses("lan0") == {"192.0.2.9", *own}


@in_testbed
async def test_a_range_leads_to_shifted_ports_and_is_split_when_one_is_removed(testbed):
    ports = [port(8000 + n, target_port=80 + n) for n in range(16)]
    node, outside = (
        await testbed.node(INGRESS, service("web", INGRESS, ports=ports, holds_connections=True)),
        testbed.outside,
    )
    assert outside.is_dropped(node.address, 8015)
    for name in ("web5", "web6"):
        (await node.run(task(name, INGRESS))).listen(95)
    for kept, balance, tasks in (
        (ports, "BALANCE_IN_TURN", 2),
        (ports, "BALANCE_STICKY", 1),
        (ports[1:], "BALANCE_STICKY", 1),
    ):
        await testbed.assign(service("web", INGRESS, ports=kept, balance=balance))
        for address in (node.address, "2001:db8::1"):
            connections = [outside.connect(address, 8015) for _ in range(2)]
            assert (len({made.name for made in connections}), connections[0].accepted.getsockname()[1]) == (tasks, 95)
            assert (outside.reaches(address, 8000) == REFUSED) == (kept != ports)


@in_testbed
async def test_a_container_gets_no_port_that_a_program_or_the_mesh_has(testbed, monkeypatch):
    monkeypatch.setattr("flota.overlay.ingress.loader._FIRST", 65534)
    node = await testbed.node(INGRESS)
    node.listen(65534)
    box = await node.run(task("box5", INGRESS, ports=[port(0, mode="host"), *[port(90, "sctp", "host")] * 2]))
    assert [held.published_port for held in box.sandbox.ports] == [65535, 90]
    with pytest.raises(PortTaken, match="all ports"):
        await node.overlay.attach(changed(box.task, id="second"))
    await node.detach(box)
    await testbed.assign(service("web", INGRESS, ports=[port(65535)]))
    with pytest.raises(PortTaken, match="already allocated"):
        await node.overlay.attach(changed(box.task, service_id=""))


@in_testbed
async def test_a_socket_of_systemd_is_named_by_its_unit(testbed, monkeypatch):
    node, listeners = await testbed.machine(), node_listeners.NodeListeners()
    node.listen(2222)
    listeners.read()
    [own] = listeners.current
    monkeypatch.setattr(node_listeners, "_SYSTEMD", own.program)
    answers = [Mock(code=1), Mock(code=0, output="[::]:2222 Stream ssh.socket ssh.service")]
    monkeypatch.setattr(node_listeners.blocking_programs, "run", Mock(side_effect=answers))
    for program in (own.program, "ssh.socket", "ssh.socket"):
        node.listen(0, kind=socket.SOCK_DGRAM)
        listeners.read()
        assert listeners.current[0] == changed(own, program=program)
    assert len(listeners.current) == 3, "a UDP socket on an ephemeral port counts from its second reading"


@in_testbed
async def test_a_connection_outlasts_the_sweep_for_another_port(testbed):
    node = await testbed.node(INGRESS, service("web", INGRESS, ports=[port(8080)]))
    await node.run(task("web5", INGRESS))
    connection = testbed.outside.connect(node.address, 8080)
    await testbed.assign(service("db", INGRESS, ports=[port(5000, "udp")]))
    # The server sends first, because a packet from the client would restore a deleted entry.
    connection.accepted.send(b"x")
    assert connection.client.recv(1) == b"x"
