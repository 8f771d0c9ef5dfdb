"""Which host needs a certificate now, and when to look again. Pure.

Hosts are those of routes; a wildcard can only be validated by DNS, not by HTTP. After a failure a host waits, so that
an ACME server's limits (Let's Encrypt: five failures an hour) are not reached.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from flota.base.backoff import doubled
from flota.manager.controllers.acme.certificate_info import Facts
from flota.rpc.auth.site_certificates import ByHost
from flota.specs.syntax.traefik import takes_labels
from flota.v1.objects_pb2 import Service
from flota.v1.routes_pb2 import HttpRoute

_HOUR, _DAY = 3600.0, 86400.0
_FIRST_WAIT, _SHORTEST_WAIT, _MAX_RETRY_AFTER = 300.0, 5.0, 7 * _DAY
# Attempts per life of a certificate, at least, while its renewal fails: one in three hours for a life of six days.
_ATTEMPTS = 48
# Seconds between requests for advice: unless the server says otherwise, and the bounds of that (RFC 9773, 4.3).
_USUAL_CHECK, _EARLIEST_CHECK, _LATEST_CHECK = 6 * _HOUR, 60.0, _DAY


@dataclass(frozen=True)
class Failure:
    """Of a host: how often in a row, when last (wall seconds), and why."""

    count: int
    at: float
    why: str
    # Seconds: what the server has asked for, and the life of the certificate that was to be renewed. 0 = none.
    retry_after: float = 0.0
    life: float = 0.0

    @property
    def again_at(self) -> float:
        """When to try again."""
        longest = min(max(self.life / _ATTEMPTS, _SHORTEST_WAIT), _DAY) if self.life else _DAY
        if self.retry_after:
            # A server that keeps asking for a second is still asked less and less often.
            return self.at + max(min(self.retry_after, _MAX_RETRY_AFTER), doubled(1.0, longest, self.count - 1))
        return self.at + doubled(_FIRST_WAIT, longest, self.count - 1)


@dataclass(frozen=True)
class Plan:
    """The host whose turn it is, if any; else when to look again, if ever."""

    host: str = ""
    wake_at: float | None = None


def route_hosts(services: Iterable[Service]) -> set[str]:
    """The hosts for which the front door ends TLS; the empty one stands for routes that take any host."""
    services = list(services)
    has_proxy = any(service.spec.endpoint.ports and takes_labels(service.spec) for service in services)
    return {
        route.host
        for service in services
        for route in service.spec.routes
        if route.protocol != HttpRoute.PROTOCOL_PASSTHROUGH
        and not route.auth_only
        # Labels are left to a service that publishes the web's ports itself.
        and not (has_proxy and route.HasField("router"))
    }


def hosts_of(services: Iterable[Service], wildcards: bool = False) -> list[str]:
    """Those that could have a certificate, in the order of their names: wildcards come before hosts that they cover."""
    return sorted(host for host in route_hosts(services) if host and (wildcards or not host.startswith("*")))


def due_times(hosts: Iterable[str], certificates: Iterable[Facts], now: float) -> dict[str, float]:
    """When each host needs another certificate. Of several for a host the one that is renewed last counts."""
    index = ByHost(certificates)
    return {host: max((one.renew_at for one in index.covering(host)), default=now) for host in hosts}


def plan(hosts: Iterable[str], certificates: Iterable[Facts], failures: Mapping[str, Failure], now: float) -> Plan:
    """What is to be done at `now`."""
    wake: list[float] = []
    for host, due in due_times(hosts, certificates, now).items():
        at = max(due, failures[host].again_at) if host in failures else due
        if at <= now:
            return Plan(host)
        wake.append(at)
    return Plan(wake_at=min(wake, default=None))


def time_in_window(ari_id: str, start: float, end: float) -> float:
    """A uniformly random time in the server's window (RFC 9773, 4.2); the same whoever asks, and however often."""
    return start + (end - start) * int.from_bytes(hashlib.sha256(ari_id.encode()).digest()[:4]) / (1 << 32)


def next_check(now: float, retry_after: float) -> float:
    """When to ask for advice again; `retry_after` is 0 if the server has not said."""
    return now + min(max(retry_after or _USUAL_CHECK, _EARLIEST_CHECK), _LATEST_CHECK)


def is_hasty(replaced: Facts, obtained_at: float, now: float) -> bool:
    """Whether a certificate was due almost as soon as it came. Repeating that would use up the server's limits."""
    # By a clock that is far ahead, each one has expired when it comes.
    return replaced.end <= obtained_at or 0 <= now - obtained_at < min(_HOUR, (replaced.end - obtained_at) / 10)
