"""Reports upstream name servers that have stopped answering, as node conditions.

Any good answer ends an outage, so a server that only times out for one broken domain among others is not reported.
Errors count too, because a local cache such as systemd-resolved answers SERVFAIL when its own servers are gone.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from flota.base import conditions
from flota.base.conditions import Code

# A server is reported after _MIN_MISSED consecutive failed queries that span at least _MIN_DURATION seconds.
_MIN_MISSED, _MIN_DURATION = 5, 20.0
# A server that answers with errors must have failed for this many domains. With fewer, the domains may be at fault.
_MIN_DOMAINS = 3
# Seconds without a query after which an outage is forgotten.
_EXPIRY = 90.0


@dataclass
class _Outage:
    began: float
    missed_at: float
    missed: int = 0
    # The last two labels of the names that got an error.
    domains: set[str] = field(default_factory=set)
    # Whether another server has resolved a query that this server did not answer.
    is_at_fault: bool = False


class Outages:
    """Tracks outages of the node's name servers. With `service_id`, tracks a task's custom name servers instead."""

    def __init__(self, clock: Callable[[], float], service_id: str) -> None:
        self._clock, self._service_id = clock, service_id
        self._outages: dict[str, _Outage] = {}

    def answered(self, server: str) -> None:
        """Record a good answer: clear this server's outage, and any outage that a broken domain could explain.

        A fallback server gets only the queries that failed on the first server, so it may never send a good answer.
        """
        self.retain([other for other, outage in self._outages.items() if other != server and outage.is_at_fault])

    def retain(self, servers: Collection[str]) -> None:
        """Clear the outages of all servers that are not in `servers`."""
        for server in self._outages.keys() - servers:
            del self._outages[server]
            conditions.clear(Code.NAME_SERVER_DOWN, server)

    def missed(self, server: str, servers: Collection[str], refused_name: str, is_resolved: bool) -> None:
        """Count a failed query to `server`, which is one of `servers`.

        `refused_name` is the queried name if the server returned an error, and empty if it did not answer.
        `is_resolved` says whether another server had a good answer.
        """
        now = self._clock()
        outage = self._outages.get(server)
        if outage is None or now - outage.missed_at > _EXPIRY:
            outage = self._outages[server] = _Outage(now, now)
        outage.missed_at = now
        outage.missed += 1
        outage.is_at_fault = not refused_name and (outage.is_at_fault or is_resolved)
        if refused_name and len(outage.domains) < _MIN_DOMAINS:
            outage.domains.add(".".join(refused_name.split(".")[-2:]))
            outage.began, outage.missed = now, 0
        if self._is_down(server):
            has_fallback = not all(map(self._is_down, servers))
            cause = "lookups wait for the next server" if has_fallback else "tasks cannot resolve outside names"
            conditions.report(
                Code.NAME_SERVER_DOWN,
                server,
                cause,
                after=0,
                ttl=_EXPIRY,
                degraded=has_fallback,
                service_id=self._service_id,
            )

    def _is_down(self, server: str) -> bool:
        outage = self._outages.get(server)
        return outage is not None and outage.missed >= _MIN_MISSED and outage.missed_at - outage.began >= _MIN_DURATION
