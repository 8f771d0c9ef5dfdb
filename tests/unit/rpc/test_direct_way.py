"""The choice between a node's own address and its tunnel, which two loopback addresses stand for."""

import socket
import threading
from contextlib import ExitStack, suppress

import pytest

from flota.rpc import direct_way
from flota.rpc.auth.node_tls import secured
from tests.unit.worker.images.nodes import ImageNodes

DIRECT, TUNNEL = "127.0.0.2", "127.0.0.3"


class Ways:
    """Node n1 probes node n2."""

    def __init__(self, directory, stack):
        self.authority, self._stack = ImageNodes(directory, None), stack
        self._own = self.authority.identity("n1")
        self.direct = stack.enter_context(socket.create_server((DIRECT, 0), backlog=0))
        self.port = self.direct.getsockname()[1]
        self.tunnel = stack.enter_context(socket.create_server((TUNNEL, self.port), backlog=0))

    def serve(self, name):
        identity = self.authority.identity(name)

        def accept():
            with suppress(OSError), self.direct.accept()[0] as plain:
                secured(plain, identity.directory, "n1", accepts=True).close()

        (thread := threading.Thread(target=accept, daemon=True)).start()
        self._stack.callback(thread.join, 10)

    def drop(self, listener):
        """Fill the listener's backlog, so that the kernel ignores further attempts."""
        self._stack.enter_context(socket.create_connection(listener.getsockname()))

    def is_direct(self):
        return direct_way.answers_directly(self._own.directory, "n2", DIRECT, TUNNEL, self.port)


@pytest.fixture
def ways(tmp_path, monkeypatch):
    # A test that waits for one of these runs into its own timeout.
    monkeypatch.setattr(direct_way, "_RACE_TIMEOUT", 3600)
    monkeypatch.setattr(direct_way, "_HANDSHAKE_TIMEOUT", 3600)
    with ExitStack() as stack:
        yield Ways(tmp_path, stack)


def test_a_node_that_answers_is_reached_directly(ways):
    ways.serve("n2")
    assert ways.is_direct()


def test_a_rejected_attempt_does_not_wait_for_the_tunnel(ways):
    ways.direct.close()
    ways.drop(ways.tunnel)
    assert not ways.is_direct()


def test_a_dropped_attempt_ends_when_the_tunnel_answers(ways):
    ways.drop(ways.direct)
    assert not ways.is_direct()


def test_a_late_answer_counts_if_the_tunnel_has_failed(ways, monkeypatch):
    def connecting(address, port, connect=direct_way._connecting):
        if address == TUNNEL:
            ways.direct.accept()[0].close()
            ways.serve("n2")
        return connect(address, port)

    monkeypatch.setattr(direct_way, "_connecting", connecting)
    ways.drop(ways.direct)
    ways.tunnel.close()
    assert ways.is_direct()


def test_a_node_that_is_down_is_left_to_the_tunnel(ways, monkeypatch):
    monkeypatch.setattr(direct_way, "_RACE_TIMEOUT", 0.01)
    ways.drop(ways.direct)
    ways.drop(ways.tunnel)
    assert not ways.is_direct()


@pytest.mark.parametrize("other", ["node", "swarm", "silent program"])
def test_another_server_at_the_address_does_not_count(ways, monkeypatch, other):
    if other == "swarm":
        ways.authority.rotate_root()
    if other == "silent program":
        monkeypatch.setattr(direct_way, "_HANDSHAKE_TIMEOUT", 0.01)
    else:
        ways.serve("n3" if other == "node" else "n2")
    assert not ways.is_direct()
