"""Findings about the hosts of routes: wildcards that get no certificate, and TLS that another route takes."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import cache

from flota.manager.operations.admission.routes import catalog_of
from flota.manager.store import Transaction
from flota.manager.store.references import HOST, INDEX
from flota.manager.store.versions import secrets_for
from flota.rpc.auth.site_certificates import summary, wildcard_of
from flota.specs.findings import Finding, Severity
from flota.specs.routing.certified_hosts import is_internal, is_ordered
from flota.specs.routing.matching import overridden_protocol
from flota.specs.routing.resolving import resolve
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, CERTIFICATE, ISSUER, PURPOSE
from flota.v1.objects_pb2 import Cluster, Service
from flota.v1.routes_pb2 import HttpRoute

# Returns the resolved routes of the service with this id.
type _Resolved = Callable[[str], list[HttpRoute]]


async def of_hosts(tx: Transaction, services: Sequence[Service]) -> list[Finding]:
    """Check the hosts of services that `tx` contains. Routes are resolved only where needed, as that is expensive."""
    catalog = cache(lambda: catalog_of(tx))

    @cache
    def resolved(service_id: str) -> list[HttpRoute]:
        service = tx.services.get(service_id)
        return resolve(service, catalog()) if service is not None else []

    findings: list[Finding] = []
    for service in services:
        for host in sorted({route.host for route in service.spec.routes} - {""}):
            of_host = [*_of_wildcard(tx, service, host, resolved), *_of_server_name(tx, host, resolved)]
            findings += [finding.but(service=service.spec.annotations.name) for finding in of_host]
            # Yield, because this event loop also sends heartbeats.
            await asyncio.sleep(0)
    return findings


def _of_wildcard(tx: Transaction, service: Service, host: str, resolved: _Resolved) -> Iterator[Finding]:
    swarm = (tx.cluster or Cluster()).spec
    has_acme = bool(swarm.acme.email or swarm.acme.server)
    if not host.startswith("*") or is_ordered(host, swarm.acme) or is_internal(host, swarm.internal_domains):
        return
    routes = [route for route in resolved(service.id) if route.host == host and route.resolution.https]
    routes = [route for route in routes if route.protocol != HttpRoute.PROTOCOL_PASSTHROUGH]
    if not routes or _has_certificate(tx, host):
        return
    # Without ACME, or with `plain`, the user may want nothing but HTTP.
    expects_https = has_acme and not all(route.plain for route in routes)
    yield Finding(
        f"the wildcard {host} gets no certificate, so HTTPS is refused",
        Severity.WARNING if expects_https else Severity.NOTE,
        remedy="let an ACME server validate it by DNS (swarm update --acme-dns-provider), "
        f"or store a certificate in a secret with the label {PURPOSE}={CERTIFICATE}",
        key="x-flota.routes",
    )


def _has_certificate(tx: Transaction, wildcard: str) -> bool:
    """Whether the wildcard has a certificate, or a user has stored one for some of its hosts."""
    for secret in secrets_for(tx, CERTIFICATE):
        names = found.names if (found := summary(secret.spec.data)) else ()
        is_users = ISSUER not in secret.spec.annotations.labels
        if wildcard in names or (is_users and wildcard in map(wildcard_of, names)):
            return True
    return False


def _of_server_name(tx: Transaction, host: str, resolved: _Resolved) -> Iterator[Finding]:
    sharing = tx.services.by(INDEX, (HOST, host))
    if not any(route.protocol in BY_SERVER_NAME for service in sharing for route in service.spec.routes):
        return
    if protocol := overridden_protocol(host, [route for service in sharing for route in resolved(service.id)]):
        text = f"the {protocol} route of {host} gets no connections, because an HTTP route of that host takes its TLS"
        yield Finding(text, remedy="remove one of them", key="x-flota.routes")
