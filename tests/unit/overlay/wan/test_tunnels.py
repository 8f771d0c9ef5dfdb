"""Tunnels between nodes with real WireGuard devices."""

import asyncio
import socket
import subprocess
from unittest.mock import Mock

import pytest

from flota.overlay.wan import handshakes
from flota.overlay.wan.device import WanDevice
from flota.overlay.wan.links import Links, Setting
from flota.overlay.wireguard.programs import PROGRAM
from flota.specs.networks.node_reach import probe_address_of, tunnel_address_of
from flota.v1.dispatcher_pb2 import WanNode
from tests.unit.overlay.inputs import a_change
from tests.unit.overlay.testbed import (
    INTERNAL,
    OUTSIDE,
    changed,
    in_testbed,
    is_readable,
    task,
    until,
)

pytestmark = pytest.mark.needs("wg", "wireguard-go")


def described(node, **fields):
    fields = {**dict.fromkeys(("vtep", "open_address", "local_address"), node.address), **fields}
    return WanNode(id=node.name, key=node.overlay.wan.reach([]).key, **fields)


def devices(node):
    return [name for name in node.links() if name.startswith("fl-wg_")]


@in_testbed
async def test_networks_move_into_a_tunnel_once_it_answers_and_back_when_it_is_removed(testbed):
    node, other = await testbed.node(INTERNAL), await testbed.node()
    web, _ = await node.run(task("web5", INTERNAL)), await other.run(task("web6", INTERNAL))
    assert web.reaches("10.0.3.6") == "web6"
    # Only the second node can begin a handshake, so that two never collide.
    members = described(node), described(other, open_address="")
    await testbed.assign(*members)
    await until(lambda: node.overlay.wan.way_to("n2", "") and other.overlay.wan.way_to("n1", ""), step=0.25)
    await asyncio.sleep(0.1)
    other.drop("iifname lan0 udp dport 4789")
    [device] = devices(node)
    assert (web.reaches("10.0.3.6"), node.links()[device].mtu, web.links()["eth0"].mtu) == ("web6", 1420, 1370)
    assert node.addresses(device) == {tunnel_address_of("n1"), probe_address_of("n1")}
    settings = {
        "ipv4.conf.{}.accept_redirects": "0",
        "ipv4.conf.{}.send_redirects": "0",
        "ipv6.conf.{}.disable_ipv6": "1",
    }
    assert {name: node.sysctl(name.format(device)) for name in settings} == settings
    await node.stop()
    await node.start("web5")
    await asyncio.sleep(0.1)
    assert web.reaches("10.0.3.6") == "web6"
    node.overlay.apply(map(a_change, testbed.assigned.values()), complete=True)
    assert node.overlay.wan.way_to("n2", "") == tunnel_address_of("n2")

    await testbed.remove(*members)
    await asyncio.sleep(0.1)
    other.drop("")
    assert (devices(node), web.reaches("10.0.3.6"), web.links()["eth0"].mtu) == ([], "web6", 1450)


@in_testbed
async def test_a_handshake_with_a_neighbour_ends_the_pause_of_an_idle_node(testbed, monkeypatch):
    monkeypatch.setattr(Links, "pause", lambda self, now: 3600)
    node = await testbed.node()
    own = described(node, neighbour=True, required=True)
    addresses = dict.fromkeys(("vtep", "open_address", "local_address"), OUTSIDE)
    with monkeypatch.context() as patched:
        patched.setattr(Links, "probed", lambda self: [])
        patched.setattr("flota.overlay.wan.links.KEEPALIVE", 0)
        await testbed.assign(own, changed(own, id="n8", key=changed(own.key, public_key=bytes([8]) * 32), **addresses))
        await until(lambda: node.overlay.wan.way_to("n8", ""), step=0.25)
        await asyncio.sleep(1)
        changes, change = [], WanDevice.change
        patched.setattr(WanDevice, "change", lambda *given: changes.extend(given[1]) or change(*given))
        await asyncio.sleep(5)
        assert changes == []
        with node.entered(), socket.socket(type=socket.SOCK_DGRAM) as way:
            way.sendto(b"", (probe_address_of("n8"), 9))
        await until(lambda: any(one.anew for one in changes), step=0.25)


@in_testbed
async def test_an_idle_node_starts_no_program_and_rarely_reads_its_device(testbed, monkeypatch):
    monkeypatch.setattr("flota.overlay.wan.links.KEEPALIVE", 0)
    monkeypatch.setattr(Links, "probed", lambda self: [])
    node = await testbed.node()
    own = described(node, neighbour=True, required=True)
    await testbed.assign(own, changed(own, id="n8", key=changed(own.key, public_key=bytes([8]) * 32), vtep=OUTSIDE))
    await asyncio.sleep(10)
    started, reads, peers = Mock(wraps=subprocess.Popen), [], WanDevice.peers
    monkeypatch.setattr(subprocess, "Popen", started)
    monkeypatch.setattr(WanDevice, "peers", lambda device: reads.append(peers(device)) or reads[-1])
    await asyncio.sleep(60)
    assert (started.call_args_list, len(reads), len(reads[0])) == ([], pytest.approx(20, abs=1), 1)


@pytest.mark.parametrize("version", [4, 6])
@in_testbed
async def test_only_an_initiation_for_the_nodes_own_key_names_a_caller(testbed, version):
    node, other = await testbed.machine(), await testbed.machine()
    host, source = ("192.0.2.1", "192.0.2.2") if version == 4 else ("[2001:db8::1]", "2001:db8::2")
    key = WanDevice(node.directory, PROGRAM).key.public_key
    with handshakes.listen() as listener:
        handshakes.require_rules()
        node.nft("flush ruleset")
        handshakes.require_rules()
        for addressee, callers in ((bytes([8]) * 32, set()), (key, {source})):
            with other.entered():
                device = WanDevice(other.directory, PROGRAM)
                try:
                    device.require("n2", 4, 1420, [])
                    # A keepalive begins a handshake.
                    device.change([Setting(addressee, frozenset(), f"{host}:51822")], [])
                    assert is_readable(listener, 10)
                finally:
                    device.remove()
            assert (handshakes.callers(listener, key), is_readable(listener)) == (callers, False)


@in_testbed
async def test_the_rules_return_with_a_device_that_is_needed_again_during_its_removal(testbed, monkeypatch):
    node = await testbed.node()
    own = described(node, neighbour=True, required=True)
    members = own, changed(own, id="n8", key=changed(own.key, public_key=bytes([8]) * 32), vtep=OUTSIDE)
    await testbed.assign(*members)
    await asyncio.sleep(0.1)
    remove = WanDevice.remove

    def remove_slowly(device):
        remove(device)
        node.overlay.apply(map(a_change, members), complete=False)

    with monkeypatch.context() as patched:
        patched.setattr(WanDevice, "remove", remove_slowly)
        await testbed.remove(*members)
        await asyncio.sleep(1)
    assert devices(node)
    assert {"flota-knocks", "flota-handshakes"} <= set(node.nft("list tables").split())


@in_testbed
async def test_tunnels_work_and_the_node_is_healthy_while_another_program_has_the_log_group(testbed):
    node = await testbed.node()
    own = described(node, neighbour=True, required=True)
    with handshakes.listen():
        await testbed.assign(own, changed(own, id="n8", key=changed(own.key, public_key=bytes([8]) * 32), vtep=OUTSIDE))
        await until(lambda: WanDevice(node.directory, PROGRAM).peers(), step=0.25)
        assert (testbed.failures, "flota-handshakes" in node.nft("list tables")) == (set(), False)
    await until(lambda: "flota-handshakes" in node.nft("list tables"), step=1)


@in_testbed
async def test_unreached_nodes_are_reported_and_only_a_relay_keeps_its_device_without_a_worker(testbed):
    node = await testbed.node()
    own = described(node, relay=True)
    peers = [
        changed(
            own, id=f"n{n}", relay=False, open_address=f"192.0.2.{n}", key=changed(own.key, public_key=bytes([n]) * 32)
        )
        for n in (8, 9)
    ]
    node.overlay.wan.reach_changed = Mock()
    await testbed.assign(own, *peers)
    await asyncio.sleep(20)
    assert (node.overlay.wan.reach([]).unreached, node.overlay.wan.reach_changed.call_count) == (["n8", "n9"], 1)
    await node.stop()
    [device] = devices(node)
    await testbed.remove(peers[1])
    await node.start()
    await node.sync()
    await asyncio.sleep(0.1)
    assert {to for to, link in node.routes().items() if link == device} == {
        tunnel_address_of("n8"),
        probe_address_of("n8"),
    }
    assert node.overlay.wan.reach([]).key == own.key
    await node.overlay.leave()
    assert (devices(node), node.overlay.wan.reach([]).key == own.key) == ([], False)

    await node.overlay.enroll("n1", "2001:db8::1", 4789)
    await testbed.assign(
        described(node, vtep="2001:db8::1", mtu=1300), changed(peers[0], vtep="2001:db8::8", local_address="")
    )
    await asyncio.sleep(0.1)
    assert (node.links()[device].mtu, node.addresses(device)) == (
        1280,
        {tunnel_address_of("n1", 6), probe_address_of("n1")},
    )
    await node.stop()
    assert devices(node) == []


@in_testbed
async def test_a_node_reports_how_it_reaches_the_managers_also_while_a_route_is_missing(testbed):
    node = await testbed.node()

    def reach(manager):
        found = node.overlay.wan.reach([f"{manager}:2377"])
        return found.local_address, found.translated, found.leads_to_managers, found.mtu

    assert reach("127.0.0.1") == (node.address, False, False, 1500)
    assert reach("manager.test") == (node.address, False, True, 1500)
    for mtu in (1400, 9000):
        node.ip(f"link set lan0 mtu {mtu}")
        await node.overlay.enroll("n1", "203.0.113.1", 4789)
        assert reach(OUTSIDE) == (node.address, True, True, min(mtu, 1500))
    assert reach("[2001:db8:9::1]")[2]
    node.ip("route delete default")
    assert reach(OUTSIDE)[:3] == (node.address, True, True)
    await node.overlay.enroll("n1", "203.0.113.2", 4789)
    assert reach(OUTSIDE)[:3] == ("", True, False)


@in_testbed
async def test_a_device_is_set_up_again_only_for_a_new_key_and_follows_its_peers(testbed, monkeypatch):
    monkeypatch.setattr("flota.overlay.wan.device._PEERS_AT_ONCE", 2)
    node = await testbed.machine()
    device = WanDevice(node.directory, PROGRAM)
    testbed.stack.callback(device.remove)
    assert device.peers() == {}
    assert [device.require("n1", 4, 1200, [peer]) for peer in ("n2", "n3")] == [True, False]
    routed = {address for address, link in node.routes().items() if link == device.name}
    assert (routed, node.links()[device.name].mtu) == ({tunnel_address_of("n3"), probe_address_of("n3")}, 1200)
    device.renew_key()
    assert device.require("n1", 4, 1200, [])
    keys = [bytes([number]) * 32 for number in (1, 2, 3)]
    device.change([Setting(key=key, allowed=frozenset(), endpoint=f"{OUTSIDE}:9", anew=False) for key in keys], [])
    device.change(
        [Setting(key=key, allowed=frozenset(), endpoint="", anew=key == keys[1]) for key in keys[1:]], keys[:1]
    )
    assert {key: seen.endpoint for key, seen in device.peers().items()} == {keys[1]: "", keys[2]: f"{OUTSIDE}:9"}
