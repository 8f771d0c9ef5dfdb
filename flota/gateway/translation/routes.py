"""Routes of the front door, and the CA for their certificates (ACME), from Docker's API. Pure."""

from __future__ import annotations

from flota.gateway.translation.fields import Fields
from flota.specs.syntax.traefik import read_labels
from flota.v1.front_door import place_of
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import AcmeConfig, ServiceSpec


def asked_acme(given: Fields) -> AcmeConfig:
    """`Acme` of a swarm. Raises InvalidArgument."""
    return AcmeConfig(
        email=given.text("Email"),
        server=given.text("Server"),
        server_root=given.text("ServerRoot"),
        dns_command=given.text("DnsCommand"),
    )


def follow_labels(asked: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Replace the routes from the Traefik labels in `stored` by those from the current labels.

    For requests without routes; `asked` has the stored ones. Returns warnings for the user.
    """
    if asked.annotations.labels == stored.annotations.labels:
        return []
    former = {place_of(route) for route in read_labels(stored.annotations.labels).routes}
    found = read_labels(asked.annotations.labels)
    routes = {place_of(route): route for route in found.routes}
    routes |= {place_of(route): route for route in asked.routes if place_of(route) not in former}
    kept = [HttpRoute.FromString(route.SerializeToString()) for route in routes.values()]
    del asked.routes[:]
    asked.routes.extend(kept)
    return found.warnings
