"""Completes the routes that a stack's Traefik labels give, in view of the stack's other services. Pure."""

import copy
import re
from collections.abc import Collection, Mapping

from flota.specs.findings import Finding, Severity
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.routing.reverse_proxy import AUTH_ONLY, place_of
from flota.specs.syntax.routes import parse_place
from flota.specs.syntax.traefik import traefik_labels
from flota.stacks.model import Stack
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec

_CHOICE = 'to serve them there, set `x-flota: {routes: ["@labels"]}`; `routes: []` leaves them to Traefik'


def leave_to_traefik(stack: Stack, existing: Mapping[str, Service]) -> list[Finding]:
    """Remove the routes of the services in `stack.behind_traefik`, and return a finding for each.

    That Traefik may listen on a private port, or expose only some services. A service that flota serves already keeps
    its routes, because its clients may use them.
    """
    if not stack.behind_traefik:
        return []
    findings = []
    stack.services = copy.deepcopy(stack.services)
    for spec in stack.services:
        if (name := spec.annotations.name) not in stack.behind_traefik:
            continue
        if name in existing and _has_label_routes(existing[name].spec, spec):
            text = "besides the stack's Traefik, flota still serves its labels, on ports 80 and 443"
            findings.append(Finding(text, remedy=_CHOICE, service=name, key="deploy.labels"))
        else:
            del spec.routes[:]
            text = "its labels are left to the stack's Traefik, so flota does not serve them on ports 80 and 443"
            findings.append(Finding(text, Severity.NOTE, remedy=_CHOICE, service=name, key="deploy.labels"))
    attach_auth_services(stack.services)
    stack.behind_traefik = []
    return list(map(stack.located, findings))


def _has_label_routes(running: ServiceSpec, wanted: ServiceSpec) -> bool:
    # Earlier releases did not mark which routes came from labels.
    places = set(map(place_of, wanted.routes))
    return any(route.HasField("router") or place_of(route) in places for route in running.routes)


def attach_auth_services(specs: Collection[ServiceSpec]) -> None:
    """Let the reverse proxy reach the stack's services that its routes use for forward authentication."""
    urls = [route.auth for spec in specs for route in spec.routes if route.auth]
    if any(route.router.middlewares for spec in specs for route in spec.routes):
        declared = (label for spec in specs for label in traefik_labels(spec).items())
        urls += [value for key, value in declared if key.lower().endswith(".forwardauth.address")]
    hosts = {host for url in urls for host in re.findall(r"^https?://(?:tasks\.)?([^/:]+)", url)}
    for spec in specs:
        names = {spec.annotations.name, *(alias for network in spec.task.networks for alias in network.aliases)}
        if names & hosts and not spec.routes and not any(one.target in PREDEFINED for one in spec.task.networks):
            spec.routes.append(parse_place(AUTH_ONLY))
