"""Which host needs a certificate now, and when to look again. Pure.

Hosts are those of routes; a wildcard can only be validated by DNS, not by HTTP. After a failure a host waits, so that
an ACME server's limits (Let's Encrypt: five failures an hour) are not reached.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from flota.manager.controllers.acme.facts import Facts
from flota.v1.objects_pb2 import Service

_FIRST_WAIT, _LONGEST_WAIT = 300.0, 86400.0


@dataclass(frozen=True)
class Failure:
    """Of a host: how often in a row, when last (wall seconds), and why."""

    count: int
    at: float
    why: str

    @property
    def again_at(self) -> float:
        """When to try again."""
        return self.at + min(_FIRST_WAIT * 2.0 ** min(self.count - 1, 20), _LONGEST_WAIT)


@dataclass(frozen=True)
class Plan:
    """The host whose turn it is, if any; else when to look again, if ever."""

    host: str = ""
    wake_at: float | None = None


def hosts_of(services: Iterable[Service], wildcards: bool = False) -> list[str]:
    """Those that could have a certificate, in the order of their names: wildcards come before hosts that they cover."""
    hosts = {route.host for service in services for route in service.spec.routes}
    return sorted(host for host in hosts if host and (wildcards or not host.startswith("*")))


def plan(hosts: Iterable[str], certificates: Iterable[Facts], failures: Mapping[str, Failure], now: float) -> Plan:
    """What is to be done at `now`. Of several certificates for a host the one that lasts longest counts."""
    certificates = list(certificates)
    wake: list[float] = []
    for host in hosts:
        due = max((one.renew_at for one in certificates if one.covers(host)), default=now)
        if host in failures:
            due = max(due, failures[host].again_at)
        if due <= now:
            return Plan(host)
        wake.append(due)
    return Plan(wake_at=min(wake, default=None))
