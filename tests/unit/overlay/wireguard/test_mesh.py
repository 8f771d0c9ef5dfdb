"""Encrypted networks with real WireGuard devices."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from flota.overlay.desired.tunnel_keys import OwnKeys, tunnel_address
from flota.overlay.errors import (
    EncryptionUnavailable,
    KernelRefused,
)
from flota.overlay.probing.diagnostics.node_checks import read_tunnels, tunnels_of
from flota.overlay.wireguard.mesh import Tunnels
from tests.unit.overlay.namespaces import Namespace
from tests.unit.overlay.testbed import (
    changed,
    in_testbed,
    network,
    task,
    until,
)

pytestmark = pytest.mark.needs("wg", "wireguard-go")
SECRET = network(1, "secret", ipv6=False, driver={"options": {"encrypted": ""}})


def mesh_of(node):
    return Namespace(node.directory / "tunnels/netns", node.testbed.stack)


def devices(node):
    return {name: link for name, link in mesh_of(node).links().items() if name.startswith("fw")}


def control_sockets():
    return list(Path("/run").glob("wireguard/*"))


def endpoints(node):
    # The nodes share /run, so wg also lists the wireguard-go of the others.
    own = [line for line in read_tunnels(node.directory).splitlines() if line.split()[0] in devices(node)]
    return [(tunnel.address, *tunnel.ports) for tunnel in tunnels_of("\n".join(own), 0)]


@in_testbed
async def test_a_key_is_replaced_only_when_managers_and_peers_have_the_new_one(testbed):
    node, other = await testbed.node(SECRET, key_settle=2), await testbed.node()
    encryption = node.overlay.encryption
    encryption.keys_changed = Mock()
    remote = await other.run(task("web6", SECRET), tunnel_keys=other.overlay.encryption.public_keys)
    web = await node.run(task("web5", SECRET), tunnel_keys=encryption.public_keys)
    other.drop("udp dport 4789")
    assert (web.reaches("10.0.1.6"), web.links()["eth0"].mtu, endpoints(node)) == (
        "web6",
        1366,
        [(other.address, 51821)],
    )
    assert "elements" not in node.nft("list table inet flota")

    encryption.rotation.advance()
    await asyncio.sleep(0.1)
    encryption.confirmed(encryption.public_keys)
    await asyncio.sleep(3)
    assert (len(devices(node)), encryption.sending, encryption.keys_changed.call_count) == (2, 1, 1)
    await testbed.assign(changed(web.peers[0], tunnel_keys=encryption.public_keys))
    await until(encryption.newest_is_known)
    encryption.confirmed(encryption.public_keys[:1])
    await asyncio.sleep(2)
    assert encryption.sending == 1
    encryption.confirmed(encryption.public_keys)
    await asyncio.sleep(4)
    assert (len(devices(node)), encryption.sending, remote.reaches("10.0.1.5")) == (1, 2, "web5")
    await testbed.assign(changed(web.peers[0], tunnel_keys=encryption.public_keys))
    assert endpoints(other) == [(node.address, 51820)]
    assert OwnKeys.read((node.directory / "tunnels/keys").read_text()).sending == 2
    for machine, host in ((node, web), (other, remote)):
        await machine.detach(host)
        assert not mesh_of(machine).path.exists()
    assert not control_sockets()


@in_testbed
async def test_the_mesh_outlives_its_worker_is_repaired_and_follows_the_nodes_address(testbed, monkeypatch):
    node = await testbed.node(SECRET)
    keys = node.overlay.encryption.public_keys
    for number, of_peer in (
        (7, []),
        (8, [OwnKeys.first(0).newest.to_message()]),
        (9, [OwnKeys.first(0).newest.to_message()]),
    ):
        peers = node.peers(
            task(f"far{number}", SECRET), node_id=f"n{number}", vtep=f"192.0.2.{number}", tunnel_keys=of_peer
        )
        await testbed.assign(*peers)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "")
        with pytest.raises(EncryptionUnavailable):
            await node.overlay.attach(task("web5", SECRET))
    await node.overlay.attach(task("web5", SECRET))
    assert endpoints(node) == [("192.0.2.8", 51821), ("192.0.2.9", 51821)]
    assert {file.stat().st_mode & 0o777 for file in (node.directory / "tunnels/keys", *control_sockets())} == {0o600}
    [name] = devices(node)
    before = mesh_of(node).ip("route", "-6").count(name), devices(node)[name].mtu, endpoints(node)
    await node.settle()
    mesh_of(node).ip(f"link delete {name}")
    await asyncio.sleep(5.5)
    assert (mesh_of(node).ip("route", "-6").count(name), devices(node)[name].mtu, endpoints(node)) == before

    await node.stop()
    await testbed.remove(*peers)
    node.ip("address add 192.0.2.11/24 dev lan0; link set lan0 mtu 1300")
    await node.start("web5", local_address="192.0.2.11")
    await node.sync()
    assert (node.overlay.encryption.public_keys, endpoints(node)) == (keys, [("192.0.2.8", 51821)])
    assert (mesh_of(node).addresses(name), devices(node)[name].mtu) == ({tunnel_address("192.0.2.11", 1)}, 1350)
    assert f"src {tunnel_address('192.0.2.11', 1)}" in mesh_of(node).ip("route", "-6")
    await node.stop()
    await node.start()
    assert not mesh_of(node).path.exists()


@in_testbed
async def test_a_mesh_that_cannot_start_leaves_nothing_and_still_rotates_its_keys(testbed, monkeypatch):
    node = await testbed.machine()
    tunnels = Tunnels(node.directory, node.descriptor, node.address, 1500)
    tunnels.implementation = lambda: "wireguard-go"
    with monkeypatch.context() as patch:
        patch.setattr("flota.overlay.wireguard.programs.within", lambda *_: ["echo", "starting\nno tun device"])
        with pytest.raises(KernelRefused, match="no tun device"):
            tunnels.require()
    assert (tunnels.is_up, control_sockets(), tunnels.keys_with_session(), tunnels.newest_is_known()) == (
        False,
        [],
        set(),
        True,
    )
    tunnels.change(tunnels.keys.announce(0))
    assert len(Tunnels(node.directory, node.descriptor, node.address, 1500).keys.keys) == 2


@in_testbed
async def test_a_new_mtu_keeps_the_device_and_its_address(testbed):
    node = await testbed.machine()
    tunnels = Tunnels(node.directory, node.descriptor, node.address, 1500)
    testbed.stack.callback(tunnels.remove)
    tunnels.move(node.address, 1500)
    tunnels.require()
    tunnels.program({"192.0.2.9": [OwnKeys.first(0).newest.to_message()]}, {})
    [(name, before)] = devices(node).items()
    mesh_of(node).ip(f"link set {name} alias first")
    tunnels.move(node.address, 1484)
    tunnels.require()
    assert (devices(node)[name].mtu, mesh_of(node).addresses(name)) == (
        before.mtu - 16,
        {tunnel_address(node.address, 1)},
    )
    assert "alias first" in mesh_of(node).ip("link")
    assert tunnels.keys_with_session() == set()
