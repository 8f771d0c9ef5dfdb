"""Which peers the mesh gets, at which addresses, and what a failing program reports."""

import os
import socket
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from flota.overlay.desired.underlay import Underlay
from flota.overlay.errors import KernelRefused
from flota.overlay.wireguard import encryption, programs, wireguard_go
from flota.v1.dispatcher_pb2 import WanNode
from tests.unit.overlay.inputs import Here, a_network, a_peer
from tests.unit.overlay.testbed import changed, in_testbed
from tests.unit.worker.node import virtual


@pytest.mark.parametrize(
    ("own", "is_translated", "vtep", "local", "is_direct"),
    [
        ("192.0.2.1", False, "192.0.2.2", "192.0.2.2", True),
        ("192.0.2.1", True, "192.0.2.2", "192.0.2.2", False),
        ("10.0.0.1", False, "192.0.2.2", "192.0.2.2", False),
        ("192.0.2.1", False, "192.0.2.2", "10.0.0.2", False),
        ("192.0.2.1", False, "10.0.0.2", "10.0.0.2", False),
    ],
)
@virtual
async def test_only_public_nodes_connect_directly_and_a_new_key_is_checked_until_it_has_a_session(
    monkeypatch, own, is_translated, vtep, local, is_direct
):
    keys = [{"public_key": bytes([n]) * 32, "generation": n, "port": 51820} for n in (1, 2)]
    peer = changed(a_peer("secret", "web", 2), vtep=vtep, tunnel_keys=keys)
    model = Here(a_network("secret", encrypted=True), a_network("plain"), peer, a_peer("secret", "keyless", 3)).model
    model.wan_nodes["n2"] = WanNode(vtep=vtep, local_address=local)
    monkeypatch.setattr(encryption, "Tunnels", Mock())
    manager, underlay = (
        encryption.Encryption(model),
        Underlay(-1, own, 4789, 1500, True, is_translated, ways={"n2": "way"}),
    )
    mesh = await manager.start(Path(), underlay, Mock(call=AsyncMock(side_effect=lambda call, *given: call(*given))))
    await manager.stop()
    for key, retried in zip(keys, ({"secret"}, set()), strict=True):
        mesh.keys_with_session.return_value = {key["public_key"]}
        with manager.expecting(["secret"]):
            assert await manager.follow({"secret", "plain"}, []) == retried
        assert manager.keys_with_session("secret") == {key["public_key"]}
    mesh.program.assert_called_with({vtep: tuple(peer.tunnel_keys)}, {} if is_direct else {vtep: "way"})
    mesh.move.assert_called_with(own, 1500)
    # The mesh recognizes the node's own entry by its address, so it must know a new address before it gets the peers.
    assert [name for name, *_ in mesh.mock_calls if name in ("move", "program")] == ["move", "program"] * 2
    for _ in range(2):
        await manager.program(["plain"])
    assert [call.args for call in mesh.program.mock_calls[2:]] == [({}, {})]


@pytest.mark.parametrize(("script", "reason"), [("echo first; echo no tun", "no tun"), ("", "it does not answer")])
def test_a_program_that_fails_gives_its_reason_and_leaves_no_socket(monkeypatch, tmp_path, script, reason):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(programs, "_SOCKETS", Path())
    monkeypatch.setattr(programs, "within", lambda *_: ["sh", "-c", script])
    Path("fw0.sock").touch()
    with pytest.raises(KernelRefused, match=f": {reason}$"):
        programs.Programs(tmp_path).start("fw0")
    assert os.listdir() == ["fw0.log"]
    with pytest.raises(KernelRefused):
        programs.run(["false"])


@in_testbed
async def test_only_udp_sockets_get_larger_buffers(testbed):
    sockets = [testbed.outside.socket(socket.AF_INET, kind) for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)]
    sockets.append(testbed.outside.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
    wireguard_go.enlarge_buffers(os.getpid())
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        sizes = [opened.getsockopt(socket.SOL_SOCKET, option) for opened in sockets]
        assert [size == 2 * wireguard_go.BUFFER for size in sizes] == [True, False, False]
