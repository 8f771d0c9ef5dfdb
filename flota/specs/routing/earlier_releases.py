"""Route compatibility in a swarm that still has managers or nodes from before feature level 4. Pure.

Those releases store a route's newer fields but ignore them, so they would deny all of the route's requests or expose
protected content.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import resolve
from flota.v1 import features
from flota.v1.objects_pb2 import Node, Service
from flota.v1.reverse_proxy import place_of
from flota.v1.routes_pb2 import HttpRoute, RouteCondition
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState

_OPTIONS = ("auth", "auth_only", "redirect", "rewrite", "burst", "compress")


def is_misread(route: HttpRoute) -> bool:
    """Whether nodes of earlier releases would expose content that the route is meant to protect."""
    leads_elsewhere = route.redirect or route.rewrite or route.protocol > HttpRoute.PROTOCOL_H2C
    return bool(route.HasField("router") or route.auth or leads_elsewhere)


def needs_level(route: HttpRoute) -> bool:
    """Whether the route uses a field that managers of earlier releases do not know."""
    return is_misread(route) or any(getattr(route, option) for option in _OPTIONS)


def is_plain(route: HttpRoute) -> bool:
    """Whether the route matches requests by host and path prefix only."""
    return all(
        one.kind == RouteCondition.KIND_PATH_PREFIX and not one.negated and one.value.rstrip("/") == route.path
        for one in route.router.conditions
    )


def simplify_routes(spec: ServiceSpec) -> str:
    """Convert the spec's routers to routes that earlier managers know, and return "".

    If a route cannot be converted, leave the spec unchanged and return a description of that route.
    """
    for route in spec.routes:
        if option := next((one for one in _OPTIONS if getattr(route, one)), ""):
            return f"a route with {option.replace('_', '-')}"
        if route.protocol > HttpRoute.PROTOCOL_H2C:
            return "a route with this protocol"
    if not any(route.HasField("router") for route in spec.routes):
        return ""
    service, catalog = Service(spec=spec), Catalog()
    catalog.set_service(service)
    routes: dict[str, HttpRoute] = {}
    for route in resolve(service, catalog):
        if route.HasField("router"):
            result = route.resolution
            if result.closed or not is_plain(route) or not all(one.HasField("to_https") for one in result.steps):
                return "a router of Traefik's labels with a middleware or a finer rule"
            route.plain = result.http and not result.steps
            del route.allowed[:]
        route.ClearField("router")
        route.ClearField("resolution")
        routes.setdefault(place_of(route), route).plain |= route.plain
    del spec.routes[:]
    spec.routes.extend(routes.values())
    return ""


def outdated_nodes(nodes: Iterable[Node], spec: ServiceSpec) -> Iterator[str]:
    """Yield a warning if some reverse proxy `nodes` are too old for a route of the service, and answer it with 403."""
    up = (node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN)
    names = sorted(node.description.hostname for node in up if not features.supports(node, features.ROUTERS))
    if names and (route := next(filter(is_misread, spec.routes), None)):
        yield f"route {place_of(route)} answers 403 on {', '.join(names)}: upgrade flota there"
