"""Who may take which requests: published ports, hosts of routes, and names on shared networks.

Only what a change adds is checked. What the service has already was given by somebody who had the right.
"""

from collections.abc import Iterable

from flota.manager.access.permissions import (
    is_admin,
    may_change,
    may_use,
    needs_role,
    not_own,
    sharing_advice,
    stack_of,
)
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import InvalidArgument
from flota.specs.words import word
from flota.v1.front_door import place_of
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

_TCP, _UDP = PortConfig.PROTOCOL_TCP, PortConfig.PROTOCOL_UDP
_Port = tuple[int, int]
# The ports of docs/reference/configuration.md that the cluster's state does not name.
NODE_PORTS: dict[_Port, str] = {
    (_TCP, 22): "the nodes' SSH",
    (_TCP, 2377): "the managers",
    **dict.fromkeys(((_TCP, 2375), (_TCP, 2376)), "Docker's API"),
    **dict.fromkeys(((_TCP, number) for number in range(7946, 7954)), "images between nodes"),
    **dict.fromkeys(((_TCP, 9323), (_TCP, 9324)), "flota's metrics"),
    **dict.fromkeys(((_UDP, 51820), (_UDP, 51821)), "encrypted networks"),
}
_FRONT_DOOR_PORTS = ((_TCP, 80), (_TCP, 443), (_UDP, 443))


def _vital_ports(tx: Transaction, manager_addresses: Iterable[str]) -> dict[_Port, str]:
    """Ports without which nodes do not reach each other."""
    ports: dict[_Port, str] = {(_UDP, cluster.data_path_port): "the nodes' networks" for cluster in tx.clusters}
    numbers = (address.rpartition(":")[2] for address in manager_addresses)
    return ports | {(_TCP, int(number)): "the managers" for number in numbers if number.isdigit()}


def _new_ports(spec: ServiceSpec, before: ServiceSpec | None) -> list[PortConfig]:
    def place(port: PortConfig) -> tuple[object, ...]:
        return port.protocol, port.published_port, port.publish_mode, port.host_address, port.interface

    kept = set(map(place, before.endpoint.ports)) if before is not None else set()
    return [port for port in spec.endpoint.ports if port.published_port and place(port) not in kept]


def _shown(port: PortConfig) -> str:
    return f"{port.published_port}/{word(PortConfig.Protocol, port.protocol)}"


def check_cluster_stays_reachable(
    tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None, manager_addresses: Iterable[str]
) -> None:
    """Only admins publish a vital port, and not on all addresses. Raises InvalidArgument, PermissionDenied."""
    vital = _vital_ports(tx, manager_addresses)
    for port in _new_ports(spec, before):
        if not (purpose := vital.get((port.protocol, port.published_port))):
            continue
        if not is_admin(caller):
            raise needs_role(caller, f"port {_shown(port)}, which is for {purpose},")
        if port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and not (port.host_address or port.interface):
            raise InvalidArgument.of("published port", _shown(port), f"it is needed for {purpose}: choose another")


def check_ports(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """For operators: no port of the nodes or of another stack. Raises PermissionDenied."""
    if not (ports := _new_ports(spec, before)):
        return
    reserved = NODE_PORTS | {(_TCP, cluster.spec.dashboard.port): "the dashboard" for cluster in tx.clusters}
    if caller.stacks:
        # A published port takes the requests of every route.
        reserved |= dict.fromkeys(_FRONT_DOOR_PORTS, "the front door (use a route)")
    for port in ports:
        key = port.protocol, port.published_port
        if key in reserved:
            raise needs_role(caller, f"port {_shown(port)}, which is for {reserved[key]},")
        for other in tx.services.by("port", key):
            annotations = other.spec.annotations
            if not may_change(caller, stack_of(annotations)):
                raise not_own(caller, f"the service {annotations.name} with port {_shown(port)}", stack_of(annotations))


def check_routes(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """For a stack's operator: no new route on a host that others serve, unless below a route of the own stacks.

    Raises PermissionDenied.
    """
    kept = {place_of(route) for route in before.routes} if before is not None else set()
    new = [route for route in spec.routes if place_of(route) not in kept and not route.auth_only]
    if not new:
        return
    routes = [(route, service.spec.annotations) for service in tx.services for route in service.spec.routes]
    own = [route for route, annotations in routes if may_change(caller, stack_of(annotations))]
    others = [(route, annotations) for route, annotations in routes if not may_use(caller, annotations)]
    for route in new:
        if _longest_match(route, own) > _longest_match(route, (other for other, _ in others)):
            continue
        for other, annotations in others:
            if _takes_from(route.host, other.host):
                what = f"the route {place_of(other)} (service {annotations.name}), which {place_of(route)} overlaps,"
                raise not_own(caller, what, stack_of(annotations), sharing_advice(caller))


def _longest_match(route: HttpRoute, routes: Iterable[HttpRoute]) -> int:
    """The length of the longest path on the same host that contains the route's; -1 when there is none."""
    above = (one for one in routes if one.host == route.host and f"{route.path}/".startswith(f"{one.path}/"))
    return max((len(one.path) for one in above), default=-1)


def _takes_from(host: str, other: str) -> bool:
    """Whether a route for `host` can get requests for `other`. A route without a host owns no name."""
    if not host or not other:
        return not host
    return host == other or _covers(host, other) or _covers(other, host)


def _covers(wildcard: str, host: str) -> bool:
    return wildcard.startswith("*.") and host.endswith(wildcard[1:])


def check_aliases(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """For a stack's operator: no alias is the name of somebody else's service on that network.

    Raises PermissionDenied.
    """
    kept = {(one.target, alias) for one in before.task.networks for alias in one.aliases} if before else set()
    for attachment in spec.task.networks:
        new = [alias for alias in attachment.aliases if (attachment.target, alias) not in kept]
        neighbours = tx.services.by("network", attachment.target) if new else []
        named = {other.spec.annotations.name.lower(): other.spec.annotations for other in neighbours}
        for alias in new:
            other = named.get(alias.lower())
            if other is not None and not may_change(caller, stack_of(other)):
                raise not_own(caller, f"the service {other.name}, whose name is given as an alias,", stack_of(other))
