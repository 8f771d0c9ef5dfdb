"""Selects the managers to connect to, with timeouts and backoff. Pure.

Every session message brings the list of managers. One that failed goes to the end of the list; a successful session
resets the backoff. Backoff is exponential with jitter, so that a cluster's workers do not reconnect all at once. The
address that worked last is kept even if managers do not list it: this node may not reach the listed ones. The
addresses through which the node joined come last: it may know only one manager, which was gone
before it sent the others.
"""

from collections.abc import Iterable
from random import Random

from flota.v1.types_pb2 import Peer

_FIRST_WAIT = 0.1
_MAX_WAIT = 2.0
_GROWTH = 1.5
# Seconds for a connection at first, and when all managers took too long again and again. A machine that is gone refuses
# nothing.
_SHORTEST_CONNECTING, _MAX_CONNECTING = 0.5, 8.0
# Heartbeat timeout in seconds. A leader that is unreachable for this long has been replaced, or is about to be.
_MIN_TIMEOUT = 1.0
_MAX_TIMEOUT = 8.0


class Managers:
    """The managers of the cluster, as last reported."""

    def __init__(self, addresses: Iterable[str], rng: Random, last_resort: Iterable[str] = ()) -> None:
        """`addresses` (host:port) are what there is to begin with, `last_resort` what is never forgotten."""
        self._rng = rng
        self._line = list(dict.fromkeys(addresses))
        rng.shuffle(self._line)
        self._wait = _FIRST_WAIT
        self._connecting = _SHORTEST_CONNECTING
        self._good = ""
        self._last_resort = list(dict.fromkeys(last_resort))
        # Since the last success, or since all had failed.
        self._failed: set[str] = set()

    def update(self, peers: Iterable[Peer]) -> None:
        """A manager sent the list of managers. An empty list is ignored: at least its sender is one."""
        told = list(dict.fromkeys(peer.address for peer in peers if peer.address))
        if not told:
            return
        new = [address for address in told if address not in self._line]
        self._rng.shuffle(new)
        self._line = [address for address in self._line if address in told or address == self._good] + new

    def known(self) -> list[str]:
        """All of them, in an order that failures do not change."""
        return sorted(self._line or self._last_resort)

    def candidates(self) -> list[str]:
        """Those to try now, all at once, the most promising first; empty when none is known."""
        everybody = [*self._line, *self._last_resort]
        if self._failed.issuperset(everybody):
            if self._failed:
                self._connecting = min(_MAX_CONNECTING, 2 * self._connecting)
            self._failed.clear()
        return [address for address in dict.fromkeys(everybody) if address not in self._failed]

    @property
    def connecting(self) -> float:
        """Seconds for a connection."""
        return self._connecting if len(self._line) > 1 else _MAX_CONNECTING

    def unreachable(self, address: str) -> None:
        """It is not tried again until all others have failed."""
        if address in self._line:
            self._line.remove(address)
            self._line.append(address)
        self._failed.add(address)

    def failed(self, address: str) -> float:
        """It could not be reached, or knows no leader. Seconds to wait before the next try."""
        self.unreachable(address)
        wait = self._wait
        self._wait = min(_MAX_WAIT, wait * _GROWTH)
        return wait * self._rng.uniform(0.5, 1.0)

    def succeeded(self, address: str) -> None:
        """A session came about."""
        self._wait = _FIRST_WAIT
        self._connecting = _SHORTEST_CONNECTING
        self._good = address
        self._failed.clear()


class Timeouts:
    """How long a manager may take to answer a heartbeat.

    Short, for a leader that lost power is only noticed by its silence. But one that was merely slow, and goes on with
    the same session, is given twice as long from then on: a cluster whose nodes all come back at once keeps its leader
    slow.
    """

    def __init__(self) -> None:
        self.seconds = _MIN_TIMEOUT
        self._session = ""
        self._has_timed_out = False

    def timed_out(self) -> None:
        """An answer did not come in time."""
        self._has_timed_out = True

    def opened(self, session_id: str) -> None:
        """There is a session: the one from before, or another leader's."""
        if session_id != self._session:
            self.seconds = _MIN_TIMEOUT
        elif self._has_timed_out:
            self.seconds = min(_MAX_TIMEOUT, 2 * self.seconds)
        self._session, self._has_timed_out = session_id, False
