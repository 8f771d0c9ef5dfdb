"""The ports on which a task receives the traffic of routes and published ports. Pure.

A new version may listen on other ports than the tasks that it replaces. Each task therefore carries the ports of its
own version (`Task.target_ports`), under keys that name the route or the published port.
"""

from collections.abc import Iterable, Mapping

from flota.specs.networks.port_ranges import port_ranges
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, USUAL_PORT, place_of
from flota.v1.dispatcher_pb2 import NetworkPeer
from flota.v1.objects_pb2 import Task
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

# The number of target ports up to which a peer carries all of them.
_MAX_PEER_PORTS = 64
_PROTOCOLS = {PortConfig.PROTOCOL_TCP: "tcp", PortConfig.PROTOCOL_UDP: "udp", PortConfig.PROTOCOL_SCTP: "sctp"}


def target_ports_of(spec: ServiceSpec) -> dict[str, int]:
    """Return `Task.target_ports` for a task of this spec."""
    targets = {_route_key(route): route.port or USUAL_PORT for route in spec.routes}
    for ports in port_ranges(spec.endpoint):
        prefix, _, first = _published_key(ports.first).rpartition(" ")
        targets |= {f"{prefix} {number}": target for number, target in enumerate(ports.targets, int(first))}
    return targets


def published_target_ports(ports: Iterable[PortConfig]) -> dict[str, int]:
    """Return the entries of `Task.target_ports` for these published ports."""
    return {_published_key(port): port.target_port for port in ports}


def has_same_target_ports(task: Task, other: Task) -> bool:
    """Like `==` for the two maps, which would copy both into dictionaries."""
    ports, others = task.target_ports, other.target_ports
    return len(ports) == len(others) and list(map(ports.get, ports)) == list(map(others.get, ports))


def peer_target_ports(task: Task) -> dict[str, int]:
    """Return `NetworkPeer.target_ports`. Every node receives every peer, so large port ranges are left out."""
    ports = dict(task.target_ports)
    if len(ports) <= _MAX_PEER_PORTS:
        return ports
    numbers = set(ports.values())
    return {key: port for key, port in ports.items() if port - 1 not in numbers and port + 1 not in numbers}


def routed_port(peer: NetworkPeer, route: HttpRoute) -> int:
    """The port on which a task receives the requests of a route."""
    return peer.target_ports.get(_route_key(route)) or route.port or USUAL_PORT


def named_ports(peers: Iterable[NetworkPeer]) -> set[int]:
    """The published ports for which one of the peers has a target port of its own."""
    names = (key.partition(" ")[2] for key in set[str]().union(*(peer.target_ports for peer in peers)))
    return {int(name) for name in names if name.isdecimal()}


def is_retargeted(peer: NetworkPeer, published: Mapping[str, int]) -> bool:
    """Whether a task's target ports differ from `published`, a result of `published_target_ports`."""
    return any(published.get(key, port) != port for key, port in peer.target_ports.items())


def target_port(peer: NetworkPeer, published: PortConfig) -> int:
    """The port on which a task receives the connections of a published port."""
    return peer.target_ports.get(_published_key(published)) or published.target_port


def _route_key(route: HttpRoute) -> str:
    kind = "sni" if route.protocol in BY_SERVER_NAME else "http"
    return f"tcp {kind} {place_of(route)} {route.router.name}".rstrip()


def _published_key(port: PortConfig) -> str:
    protocol = _PROTOCOLS.get(port.protocol, "")
    if port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and port.published_port:
        return f"{protocol} {port.published_port}"
    # A host-mode port belongs to one task, and a dynamic port is allocated for its target.
    return f"{protocol} to {port.target_port}"
