"""Refuses reverse proxy routes that another service already has, and warns about nodes that do not serve routes."""

from collections.abc import Iterable, Iterator

from flota.manager.store import ReadTables, Store, Transaction
from flota.rpc.errors import AlreadyExists, FailedPrecondition, NotFound
from flota.specs.access.dashboard import host_of
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import resolve
from flota.specs.routing.resolving import route_warnings as warnings_of_resolved
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, LARGEST_PAGE, PAGE, PORTS, PURPOSE, USERS, place_of
from flota.specs.rules.routes import route_key
from flota.specs.syntax.traefik import is_traefik
from flota.v1.objects_pb2 import Node, Service
from flota.v1.routes_pb2 import HttpRoute, RouteCondition
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState, PortConfig


def check_routes_free(tx: Transaction, service_id: str, spec: ServiceSpec) -> None:
    """Check that no other service has the same host and path. Raises AlreadyExists, FailedPrecondition."""
    if not spec.routes:
        return
    for route in spec.routes:
        _check_named(tx, route)
    for host in filter(None, map(host_of, tx.clusters)):
        if any(route.host == host for route in spec.routes):
            raise AlreadyExists(f"host {host} of service {spec.annotations.name} leads to the dashboard already")
    asked: dict[str, list[HttpRoute]] = {}
    for route in spec.routes:
        asked.setdefault(place_of(route), []).append(route)
    for other in (service for place in asked for service in tx.services.by("route", place)):
        if other.id == service_id:
            continue
        for route in other.spec.routes:
            if any(_collide(route, one) for one in asked.get(place_of(route), ())):
                raise AlreadyExists(
                    f"route {place_of(route)} of service {spec.annotations.name} leads to service "
                    f"{other.spec.annotations.name} already"
                )


def _collide(one: HttpRoute, other: HttpRoute) -> bool:
    """Whether two routes with the same host and path conflict. Routers with different rules or priorities do not."""
    if one.auth_only or (one.protocol in BY_SERVER_NAME) != (other.protocol in BY_SERVER_NAME):
        return False
    if one.HasField("router") and other.HasField("router"):
        # Many stacks define the same catch-all router that redirects to HTTPS.
        return bool(one.host) and route_key(one) == route_key(other)
    return _is_plain(one) and _is_plain(other)


def _is_plain(route: HttpRoute) -> bool:
    """Whether the route matches requests by host and path prefix only."""
    return all(
        one.kind == RouteCondition.KIND_PATH_PREFIX and not one.negated and one.value.rstrip("/") == route.path
        for one in route.router.conditions
    )


def _check_named(tx: Transaction, route: HttpRoute) -> None:
    """Check that a route's secret and config exist, and have the label that gets them sent to nodes.

    Raises NotFound, FailedPrecondition.
    """
    for word, view, name, purpose in (
        ("secret", tx.secrets, route.users_secret, USERS),
        ("config", tx.configs, route.error_page, PAGE),
    ):
        if not name:
            continue
        found = view.by_name(name)
        if found is None:
            raise NotFound(f"{word} {name} of route {place_of(route)} not found")
        if found.spec.annotations.labels.get(PURPOSE) != purpose:
            raise FailedPrecondition(
                f"{word} {name} of route {place_of(route)} lacks the label {PURPOSE}={purpose}, with which nodes get it"
            )
        if purpose == PAGE and len(found.spec.data) > LARGEST_PAGE:
            raise FailedPrecondition(f"config {name} of route {place_of(route)} has more than {LARGEST_PAGE} bytes")
        tx.require(found)


def route_warnings(nodes: Iterable[Node], services: Iterable[Service], spec: ServiceSpec) -> Iterator[str]:
    """Yield warnings about proxy nodes that do not serve routes, and about services that publish the proxy's ports."""
    services = list(services)
    if not spec.routes or is_served_by_traefik(spec, services):
        return
    if not (nodes := list(nodes)):
        yield "no node answers routes: none fulfils the constraints of swarm update --front-door-constraint"
    problems: dict[tuple[str, str], list[str]] = {}
    for node in nodes:
        if node.description.door_trouble and node.status.state != NodeState.NODE_STATE_DOWN:
            served = node.description.proxy_ports
            effect = f"answers only at port {served[0]}" if served else "does not answer"
            problems.setdefault((effect, node.description.door_trouble), []).append(node.description.hostname)
    for (effect, problem), names in problems.items():
        yield f"the reverse proxy {effect} on {', '.join(sorted(names))}: {problem}"
    for service in services:
        for port in filter(takes_proxy_port, service.endpoint.ports or service.spec.endpoint.ports):
            name = service.spec.annotations.name
            yield f"port {port.published_port} is published by service {name}, which answers there, not routes"


def is_served_by_traefik(spec: ServiceSpec, on_ports: Iterable[Service]) -> bool:
    """Whether all routes come from labels, and a service on the proxy's ports runs Traefik."""
    return all(route.HasField("router") for route in spec.routes) and any(is_traefik(other.spec) for other in on_ports)


def on_proxy_ports(tables: ReadTables) -> list[Service]:
    """The services that publish TCP port 80 or 443, or ask to."""
    found = (service for port in PORTS for service in tables.services.by("port", (PortConfig.PROTOCOL_TCP, port)))
    return list({service.id: service for service in found}.values())


def takes_proxy_port(port: PortConfig) -> bool:
    """Whether a published port takes precedence over the reverse proxy."""
    in_mesh = port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and port.protocol == PortConfig.PROTOCOL_TCP
    return in_mesh and port.published_port in PORTS


def resolution_warnings(store: Store | Transaction, services: Iterable[Service]) -> Iterator[tuple[Service, str]]:
    """Yield a warning for each route that rejects all requests, and for each setting that a route ignores."""
    naming = [one for one in services if any(route.HasField("router") or route.auth for route in one.spec.routes)]
    catalog = catalog_of(store) if naming else Catalog()
    for service in naming:
        yield from ((service, line) for line in warnings_of_resolved(service, resolve(service, catalog), catalog))


def catalog_of(store: Store | Transaction) -> Catalog:
    """Return a catalog of the objects that routes can currently name."""
    return Catalog.of(store.clusters, store.services, (*store.secrets, *store.configs))
