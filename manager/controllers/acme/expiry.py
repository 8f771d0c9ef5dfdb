"""Determines which certificates clients depend on, for `doctor` and the metrics."""

import asyncio
from dataclasses import dataclass, field

from flota.manager.controllers.acme.plan import route_hosts
from flota.manager.controllers.acme.records import is_managed, routing_services
from flota.manager.store import Store
from flota.manager.store.versions import secrets_for
from flota.rpc.auth.site_certificates import ByHost, summary, wildcard_of
from flota.specs.routing.reverse_proxy import CERTIFICATE
from flota.specs.sort_keys import creation_order


@dataclass
class Listed:
    """A certificate, identified by the name of its secret. `begin` and `end` are Unix times."""

    secret: str
    names: tuple[str, ...]
    begin: float
    end: float
    key_type: str = ""
    # Hosts that have no valid certificate once this one expires.
    needed_for: list[str] = field(default_factory=list)


async def listed(store: Store, now: float) -> list[Listed]:
    """All certificates that can be read, the oldest secret first."""
    found, given = list[Listed](), set[str]()
    for secret in sorted(secrets_for(store, CERTIFICATE), key=lambda secret: creation_order(secret.meta)):
        if facts := summary(secret.spec.data):
            found.append(Listed(secret.spec.annotations.name, facts.names, facts.begin, facts.end, facts.key_type))
            given.update(() if is_managed(secret) else facts.names)
        # Yield, because this event loop also sends heartbeats.
        await asyncio.sleep(0)
    hosts = route_hosts(routing_services(store)) if found else set()
    # Wildcard and catch-all routes also serve the names in user-provided certificates.
    hosts |= {name for name in given if "" in hosts or wildcard_of(name) in hosts}
    index = ByHost(found)
    for host in sorted(hosts - {""}):
        if covering := index.covering(host):
            _last(covering, now).needed_for.append(host)
    return found


def _last(certificates: list[Listed], now: float) -> Listed:
    """Return the certificate that expires last, among those whose validity periods follow without a gap."""
    last, *later = sorted(certificates, key=lambda one: one.begin)
    for one in later:
        is_newer_twin = (one.begin, one.end) == (last.begin, last.end)
        if is_newer_twin or (one.begin <= max(now, last.end) and one.end > last.end):
            last = one
    return last
