"""Authorizes published ports, and DNS names on shared networks.

Only additions are checked. A service's existing ports and names were set by a user who had the right.
"""

import re
from collections.abc import Iterable

from flota.manager.access.permissions import (
    is_admin,
    may_change,
    needs_role,
    not_own,
    stack_of,
)
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import InvalidArgument
from flota.specs.access.dashboard import host_of
from flota.specs.messages.enum_names import word
from flota.specs.networks.node_ports import NODE_PORTS
from flota.specs.networks.node_reach import TUNNEL_PORT, has_tunnels, is_plain
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

_TCP, _UDP = PortConfig.PROTOCOL_TCP, PortConfig.PROTOCOL_UDP
type _Port = tuple[int, int]
_PROXY_PORTS = ((_TCP, 80), (_TCP, 443), (_UDP, 443))
# The parts that task DNS names add to the service name: tasks.web, web.3, web.3.ID.
TASK_NAMES = re.compile(r"^tasks\.|\.\d+(\.\w+)?$")


def _vital_ports(tx: Transaction, manager_addresses: Iterable[str]) -> dict[_Port, str]:
    """Return the ports that nodes need to reach each other, and that reverse proxies need to reach the dashboard."""
    ports: dict[_Port, str] = {(_UDP, cluster.data_path_port): "the nodes' networks" for cluster in tx.clusters}
    ports |= {(_TCP, cluster.spec.dashboard.port): "the dashboard" for cluster in tx.clusters if host_of(cluster)}
    numbers = (address.rpartition(":")[2] for address in manager_addresses)
    return ports | {(_TCP, int(number)): "the managers" for number in numbers if number.isdigit()}


def _uses_tunnels(tx: Transaction) -> bool:
    policies = (one.spec.node_tunnels for one in tx.clusters)
    return any(has_tunnels(one) and not is_plain(node, one) for one in policies for node in tx.nodes)


def _new_ports(spec: ServiceSpec, before: ServiceSpec | None) -> list[PortConfig]:
    def place(port: PortConfig) -> tuple[object, ...]:
        return port.protocol, port.published_port, port.publish_mode, port.host_address, port.interface

    if before is not None and before.endpoint == spec.endpoint:
        return []
    kept = set(map(place, before.endpoint.ports)) if before is not None else set()
    return [port for port in spec.endpoint.ports if port.published_port and place(port) not in kept]


def _shown(port: PortConfig) -> str:
    return f"{port.published_port}/{word(PortConfig.Protocol, port.protocol)}"


def check_cluster_stays_reachable(
    tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None, manager_addresses: Iterable[str]
) -> None:
    """Allow only admins to publish a port that the swarm itself needs. Raises InvalidArgument, PermissionDenied.

    In ingress mode, such a port must also be bound to an address or interface.
    """
    vital = _vital_ports(tx, manager_addresses)
    for port in _new_ports(spec, before):
        key = port.protocol, port.published_port
        if not (purpose := NODE_PORTS[key] if key == (_UDP, TUNNEL_PORT) and _uses_tunnels(tx) else vital.get(key)):
            continue
        if not is_admin(caller):
            raise needs_role(caller, f"port {_shown(port)}, which is for {purpose},")
        if port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and not (port.host_address or port.interface):
            raise InvalidArgument.of("published port", _shown(port), f"it is needed for {purpose}: choose another")


def check_ports(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Raise PermissionDenied if an operator publishes a reserved node port or another stack's port."""
    if not (ports := _new_ports(spec, before)):
        return
    reserved = NODE_PORTS | {(_TCP, cluster.spec.dashboard.port): "the dashboard" for cluster in tx.clusters}
    if caller.stacks or any(map(host_of, tx.clusters)):
        # Publishing these ports would capture the requests of all routes, including admins' dashboard sessions.
        reserved |= dict.fromkeys(_PROXY_PORTS, "the reverse proxy (use a route)")
    for port in ports:
        key = port.protocol, port.published_port
        if key in reserved:
            raise needs_role(caller, f"port {_shown(port)}, which is for {reserved[key]},")
        for other in tx.services.by("port", key):
            annotations = other.spec.annotations
            if not may_change(caller, stack_of(annotations)):
                raise not_own(caller, f"the service {annotations.name} with port {_shown(port)}", stack_of(annotations))


def check_aliases(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Raise PermissionDenied if a stack's operator claims the DNS name of another stack's service on a shared network.

    Short aliases such as `web` have no owner, because every stack uses them.
    """
    new = _names_on_networks(spec) - _names_on_networks(before or ServiceSpec())
    for network, name in sorted(new):
        for known in (name, TASK_NAMES.sub("", name)):
            for service in tx.services.by("dns_name", known):
                other = service.spec.annotations
                is_neighbour = any(one.target == network for one in service.spec.task.networks)
                if is_neighbour and not may_change(caller, stack_of(other)):
                    raise not_own(caller, f"the service {other.name}, which DNS knows as {name},", stack_of(other))


def _names_on_networks(spec: ServiceSpec) -> set[tuple[str, str]]:
    return {(one.target, name.lower()) for one in spec.task.networks for name in (spec.annotations.name, *one.aliases)}
