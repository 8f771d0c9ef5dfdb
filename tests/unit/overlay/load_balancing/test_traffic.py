"""Where the packets to virtual addresses go, in the real kernel."""

import inspect
import re
import socket

import pytest

from flota.overlay.load_balancing import messages
from tests.unit.overlay.inputs import a_change
from tests.unit.overlay.testbed import (
    APP,
    INGRESS,
    INTERNAL,
    REFUSED,
    changed,
    in_testbed,
    service,
    task,
)

VIRTUAL = "10.0.1.100", "fd00:1::100"


@in_testbed
async def test_connections_go_to_the_ready_tasks_in_turn_and_end_with_their_task(testbed):
    node = await testbed.node(APP, service("web", APP, 100))
    first, second, client = [await node.run(task(name, APP)) for name in ("web5", "web6", "client7")]
    connections = [client.connect(address) for address in VIRTUAL * 2]
    assert {(made.name, made.source) for made in connections} == {
        (name, source) for name in ("web5", "web6") for source in ("10.0.1.7", "fd00:1::7")
    }
    node.overlay.apply([a_change(changed(first.peers[0], ready=False))], complete=False)
    await node.overlay.withdrawn()
    assert set(map(client.reaches, VIRTUAL * 2)) == {"web6"}
    await testbed.assign(changed(second.peers[0], ready=False))
    assert set(map(client.reaches, VIRTUAL)) == {REFUSED}
    await testbed.remove(*first.peers)
    for made in connections:
        if made.name == "web5":
            with pytest.raises(ConnectionResetError):
                made.client.recv(1)
        else:
            made.client.send(b"x")
            assert made.accepted.recv(1) == b"x"
    await testbed.assign(service("web", APP, 100, holds_connections=True))
    assert all(map(client.is_dropped, VIRTUAL))
    assert re.search(r"tcp flags.* syn.* limit rate 1000/second.* drop", client.nft("list ruleset"))
    await testbed.remove(service("web", APP))
    assert "vip_" not in client.nft("list ruleset")


@in_testbed
async def test_each_service_keeps_its_own_turns_as_tasks_come_and_go(testbed):
    node = await testbed.node(APP, service("web", APP, 100), service("db", APP, 101))
    client = await node.run(task("client7", APP))
    for name in ("db20", "db21"):
        await node.run(task(name, APP))
    web = {f"web{n}": await node.run(task(f"web{n}", APP), ready=False) for n in range(10, 20)}
    names = list(web)
    for step, ready in enumerate((names[:1], names[:2], names[:5], names[1:4], names[1:], names, names[:2])):
        if step == 4:
            await node.stop()
            await node.start("client7", "db20", "db21", *names)
        await testbed.assign(*(changed(host.peers[0], ready=name in ready) for name, host in web.items()))
        await node.sync()
        for address in VIRTUAL:
            pairs = [(client.reaches(address), client.reaches("10.0.1.101")) for _ in ready * 2]
            assert sorted(name for name, _ in pairs) == sorted(ready * 2)
            assert sorted(name for _, name in pairs) == sorted(["db20", "db21"] * len(ready))


@in_testbed
async def test_a_udp_flow_finds_a_new_service_and_leaves_a_task_that_ended_while_no_worker_ran(testbed):
    node = await testbed.node(INTERNAL)
    first, second, client = [
        await node.run(task(name, INTERNAL), ready=name != "web6") for name in ("web5", "web6", "client7")
    ]
    for host in (first, second):
        host.listen(kind=socket.SOCK_DGRAM)
    flow = client.dial("10.0.3.100", kind=socket.SOCK_DGRAM)
    flow.send(b"too early")
    await testbed.assign(service("web", INTERNAL, 100))
    assert testbed.receiver(flow) == "web5"
    await node.stop()
    await testbed.remove(*first.peers)
    await testbed.assign(changed(second.peers[0], ready=True))
    await node.start("web5", "web6", "client7")
    await node.sync()
    assert testbed.receiver(flow) == "web6"


@in_testbed
async def test_a_large_service_has_each_task_once_in_its_map_as_it_changes(testbed):
    node = await testbed.node(APP, service("web", APP, 100))
    client, peers = await node.run(task("client7", APP)), [node.peers(task(f"web{n}", APP))[0] for n in range(10, 70)]
    for ready in (range(10, 65), range(15, 70), range(20, 23), range(0)):
        if len(ready) == 3:
            await node.stop()
            await node.start("client7")
        await testbed.assign(*(changed(peer, ready=n in ready) for n, peer in enumerate(peers, 10)))
        await node.sync()
        rules = client.nft("list ruleset")
        assert re.findall(r"dnat to numgen inc mod (\d+) map", rules) == [str(len(ready))] * 2 * bool(ready)
        assert sorted(map(int, re.findall(r"\d : (?:10.0.1.|fd00:1::)(\d+)", rules))) == sorted([*ready] * 2)
    await testbed.remove(service("web", APP))
    assert "row_" not in client.nft("list ruleset")


@in_testbed
async def test_the_kernel_has_the_table_that_the_docstring_shows(testbed):
    node = await testbed.node()
    web = await node.run(task("web5"))
    node.nft(
        "table ip flota {" + inspect.getsource(messages).split("table ip flota {")[1].split("\n    }\n")[0] + "\n}"
    )
    for chain in ("output", "refuse", "prerouting", "forward"):
        assert web.nft(f"list chain ip flota {chain}") == node.nft(f"list chain ip flota {chain}")


@pytest.mark.parametrize("is_published", [False, True])
@in_testbed
async def test_waiting_connections_leave_a_starting_task_and_established_ones_stay(testbed, is_published):
    place = INGRESS if is_published else APP
    ports = [{"published_port": port, "target_port": port} for port in (80, 81) if is_published]
    node = await testbed.node(place, service("web", place, 100, ports=ports))
    slow = await node.run(task("web5", place), starting=True)
    await node.overlay.hold_closed_ports(slow.task, True)
    client = node if is_published else await node.run(task("client7", APP))
    address = "192.0.2.1" if is_published else VIRTUAL[0]
    established = client.connect(address)
    waiting = client.dial(address, 81)
    quick = await node.run(task("web6", place), ready=False)
    quick.listen(81)
    await testbed.assign(changed(quick.peers[0], ready=True), changed(slow.peers[0], ready=False))
    await node.overlay.hold_closed_ports(slow.task, False)
    assert waiting.send(b"x") == 1
    established.client.send(b"x")
    assert established.accepted.recv(1) == b"x"


@pytest.mark.parametrize("is_planned", [False, True])
@in_testbed
async def test_only_members_and_clients_that_look_up_its_hostname_reach_a_starting_task(testbed, is_planned):
    node = await testbed.node(APP, service("web", APP, 100, aliases=["www"], holds_connections=is_planned))
    client, peer = await node.run(task("client7", APP)), await node.run(task("peer8", APP))
    old = await node.run(task("web4", APP), hostname="web")
    await node.run(task("web5", APP), ready=False, starting=True, hostname="web")
    assert await client.resolve("web") == [VIRTUAL[0]]
    await testbed.assign(changed(old.peers[0], ready=False))
    member = await node.run(changed(task("member9", APP), in_quorum=True))
    assert member.reaches(VIRTUAL[0]) == "web5"
    assert await client.resolve("www") == await peer.resolve("web") == [VIRTUAL[0]]
    assert {host.reaches(address) for host in (peer, member) for address in VIRTUAL} == {"web5"}
    assert client.is_dropped(VIRTUAL[0]) if is_planned else client.reaches(VIRTUAL[0]) == REFUSED
    await node.run(task("web6", APP), hostname="web")
    assert {host.reaches(VIRTUAL[0]) for host in (client, peer, member) * 2} == {"web6"}
