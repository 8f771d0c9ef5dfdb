"""Selects the managers to connect to, with timeouts and backoff. Pure.

Every session message contains the list of managers. A manager that failed moves to the end of the list, and a
successful session resets the backoff. Backoff is exponential with jitter, so that workers do not all reconnect at once.

The last working address is kept even if the managers do not list it, because the listed addresses may be unreachable
from this node. The join addresses are tried last. They help if the only known manager failed before it sent the list.

The manager of this machine is reached at a local address, which works without a network.
"""

from collections.abc import Iterable
from random import Random
from typing import NamedTuple

from flota.base.deadlines import MAX_SEARCH_DELAY
from flota.v1.types_pb2 import Peer

_FIRST_WAIT = 0.1
_MAX_WAIT = 2.0
_GROWTH = 1.5
# Initial and maximum connection timeout in seconds. The timeout doubles whenever all managers have failed. It is needed
# because a machine that is down does not refuse connections.
_SHORTEST_CONNECTING, _MAX_CONNECTING = 0.5, MAX_SEARCH_DELAY


class OwnManager(NamedTuple):
    """The manager that this node runs, or will run if it is promoted."""

    node_id: str
    local_address: str
    # Its address among the initial managers, if it is one of them.
    advertised_address: str = ""
    # The path of its socket for sessions; empty if it has none.
    session_socket: str = ""


class Managers:
    """The managers of the cluster, as last reported."""

    def __init__(
        self, addresses: Iterable[str], rng: Random, last_resort: Iterable[str] = (), own: OwnManager | None = None
    ) -> None:
        """`addresses` (host:port) are the initial managers. The `last_resort` addresses are never dropped."""
        self._rng = rng
        self._own = own
        self._own_addresses = {own.advertised_address} if own is not None else set()
        self._queue = list(dict.fromkeys(addresses))
        rng.shuffle(self._queue)
        self._wait = _FIRST_WAIT
        self._connecting = _SHORTEST_CONNECTING
        self._good = ""
        self._last_resort = list(dict.fromkeys(last_resort))
        # Addresses that have failed since the last success, or since the last time that all had failed.
        self._failed: set[str] = set()

    def update(self, peers: Iterable[Peer]) -> None:
        """Replace the list of managers. An empty list is ignored, because at least its sender is a manager."""
        peers = list(peers)
        for peer in peers:
            if self._own is not None and peer.node_id == self._own.node_id:
                self._own_addresses.add(peer.address)
            else:
                self._own_addresses.discard(peer.address)
        listed = list(dict.fromkeys(peer.address for peer in peers if peer.address))
        if not listed:
            return
        new = [address for address in listed if address not in self._queue]
        self._rng.shuffle(new)
        self._queue = [address for address in self._queue if address in listed or address == self._good] + new

    def known(self) -> list[str]:
        """Return the targets of all known managers, sorted by their addresses."""
        return list(dict.fromkeys(map(self.target, sorted(self._queue or self._last_resort))))

    def target(self, address: str) -> str:
        """Return the host:port at which this node connects to the manager with this address."""
        return self._own.local_address if self._own is not None and address in self._own_addresses else address

    def session_target(self, address: str) -> str:
        """Like `target`, for a session. This machine's manager has a socket for it, which needs no pings."""
        if self._own is not None and self._own.session_socket and address in self._own_addresses:
            return f"unix://{self._own.session_socket}"
        return self.target(address)

    def listed(self) -> list[str]:
        """Return the addresses of the managers, best candidate first."""
        return list(self._queue)

    def candidates(self) -> list[str]:
        """Return the addresses to try concurrently, best candidate first; empty if no manager is known."""
        everybody = [*self._queue, *self._last_resort]
        if self._failed.issuperset(everybody):
            if self._failed:
                self._connecting = min(_MAX_CONNECTING, 2 * self._connecting)
            self._failed.clear()
        return [address for address in dict.fromkeys(everybody) if address not in self._failed]

    @property
    def connecting(self) -> float:
        """The connection timeout in seconds."""
        return self._connecting if len(self._queue) > 1 else _MAX_CONNECTING

    def unreachable(self, address: str) -> None:
        """Skip this address until all others have failed."""
        if address in self._queue:
            self._queue.remove(address)
            self._queue.append(address)
        self._failed.add(address)

    def prefer(self, address: str) -> None:
        """Try this manager first."""
        self._queue.sort(key=lambda other: other != address)
        self._failed.discard(address)

    def failed(self, address: str) -> float:
        """Record that a manager is unreachable or has no leader. Returns the backoff in seconds."""
        self.unreachable(address)
        wait = self._wait
        self._wait = min(_MAX_WAIT, wait * _GROWTH)
        return wait * self._rng.uniform(0.5, 1.0)

    def succeeded(self, address: str) -> None:
        """Record that a session was opened, and reset the backoff."""
        self._wait = _FIRST_WAIT
        self._connecting = _SHORTEST_CONNECTING
        self._good = address
        self._failed.clear()
