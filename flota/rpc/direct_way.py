"""Finds out whether a transfer can reach a node outside the tunnel, and so avoid being encrypted twice.

Only connections with mutual TLS of their own may take that way. A firewall may admit nothing but the tunnel, and may
drop the rest silently. Both ways therefore race (Happy Eyeballs, RFC 8305): an answer through the tunnel shows that the
direct one is overdue. Nothing is remembered, so each transfer follows the firewall's current rules.
"""

import select
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from flota.rpc.auth.identity import Identity
from flota.rpc.auth.node_tls import WrongPeer, secured

# Maps this node's identity, and another node's id, advertised address and TCP port, to the address for a transfer.
type TransferWay = Callable[[Identity, str, str, int], Awaitable[str]]
# In seconds: for how long the direct attempt runs alone, and the timeouts of the race and of the TLS handshake.
_HEAD_START, _RACE_TIMEOUT, _HANDSHAKE_TIMEOUT = 0.02, 0.5, 2.0


async def as_advertised(identity: Identity, node_id: str, address: str, port: int) -> str:
    """The TransferWay of a node without tunnels."""
    return address


def answers_directly(identity: Path, node_id: str, address: str, tunnel_address: str, port: int) -> bool:
    """Whether the node itself answers at `address`, where a published port or a proxy might instead. Blocks.

    The server sees a connection that ends without a request.
    """
    with suppress(OSError, WrongPeer), _connecting(address, port) as direct:
        if not _any_ends(_HEAD_START, direct):
            with _connecting(tunnel_address, port) as tunnelled:
                if _any_ends(_RACE_TIMEOUT, direct, tunnelled) and not _is_connected(tunnelled):
                    _any_ends(_RACE_TIMEOUT, direct)
        if _is_connected(direct):
            direct.settimeout(_HANDSHAKE_TIMEOUT)
            secured(direct, identity, node_id, accepts=False).close()
            return True
    return False


def _connecting(address: str, port: int) -> socket.socket:
    attempt = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    attempt.setblocking(False)
    attempt.connect_ex((address, port))
    return attempt


def _any_ends(seconds: float, *attempts: socket.socket) -> bool:
    """Wait until an attempt to connect succeeds or fails. False after the timeout."""
    poll = select.poll()
    for attempt in attempts:
        poll.register(attempt, select.POLLOUT)
    return bool(poll.poll(seconds * 1000))


def _is_connected(attempt: socket.socket) -> bool:
    with suppress(OSError):
        return bool(attempt.getpeername())
    return False
