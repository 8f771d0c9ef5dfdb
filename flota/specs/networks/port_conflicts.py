"""Finds the published ports on which a node's own program listens too. Pure."""

from collections.abc import Iterable, Iterator
from itertools import islice

from flota.specs.messages.enum_names import word
from flota.specs.networks.node_ports import DNS_PORT, is_loopback, kept_addresses
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node, NodeListener, Service
from flota.v1.types_pb2 import NodeState, PortConfig

_MAX_NAMED = 3
_DOCKER_PROGRAMS = ("docker-proxy", "dockerd")


def ingress_ports(ports: Iterable[PortConfig]) -> list[PortConfig]:
    return [port for port in ports if port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS]


def port_conflicts(ports: Iterable[PortConfig], nodes: Iterable[Node]) -> Iterator[tuple[PortConfig, str]]:
    """Yield each such port with a sentence on the programs that it hides or leaves. All `nodes` publish `ports`."""
    published: dict[tuple[int, int], list[PortConfig]] = {}
    for port in ports:
        published.setdefault((port.protocol, port.published_port), []).append(port)
    found: dict[tuple[int, int], dict[str, set[str]]] = {}
    for node in nodes if published else ():
        for listener in node.description.listeners if node.status.state != NodeState.NODE_STATE_DOWN else ():
            key: tuple[int, int] = listener.protocol, listener.port
            for effect in filter(None, (_effect(port, listener, node) for port in published.get(key, ()))):
                program = f"{listener.program or 'a listener'} on {node_name(node)}"
                found.setdefault(key, {}).setdefault(effect, set()).add(program)
    for key, effects in sorted(found.items()):
        port = published[key][0]
        text = ", and ".join(f"{effect} {short_list(programs)}" for effect, programs in sorted(effects.items()))
        yield port, f"published port {port.published_port}/{word(PortConfig.Protocol, port.protocol)} {text}"


def is_published_by_docker(port: PortConfig, nodes: Iterable[Node]) -> bool:
    """Whether Docker holds this published port on one of the nodes."""
    return any(
        (listener.protocol, listener.port) == (port.protocol, port.published_port)
        for node in nodes
        for listener in node.description.listeners
        if listener.program in _DOCKER_PROGRAMS
    )


def defers_ports(service: Service) -> bool:
    """Whether the nodes leave the service's ports to Docker, which they do only until its first start."""
    return service.defers_ports and service.spec.stopped


def is_held_by_one_docker(port: PortConfig, nodes: Iterable[Node]) -> bool:
    """Whether the only program that listens on this published port is the Docker of one node."""
    holders = {
        (node.id, listener.program in _DOCKER_PROGRAMS)
        for node in nodes
        for listener in node.description.listeners
        if (listener.protocol, listener.port) == (port.protocol, port.published_port)
    }
    return [is_docker for _, is_docker in holders] == [True]


def _effect(port: PortConfig, listener: NodeListener, node: Node) -> str:
    if port.host_address and listener.address not in ("", port.host_address):
        return ""
    if port.interface not in ("", "lo") and is_loopback(listener.address):
        return ""
    if (port.host_address or listener.address) not in kept_addresses(listener, node.description.data_path_address):
        return "hides"
    # A published name server beside a resolver on loopback is the usual set-up, and both work.
    return "" if listener.port == DNS_PORT and not port.host_address else "is left to"


def short_list(names: set[str]) -> str:
    """Return the first few names, and the number of the others."""
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(islice(sorted(names), _MAX_NAMED)) + more
