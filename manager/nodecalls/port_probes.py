"""Plans the port probes of a network check: which node probes which ports, and which cannot be probed. Pure."""

from collections.abc import Collection, Iterator, Sequence

from flota.manager.nodecalls.network_probes import is_open, may_probe
from flota.manager.store import ReadTables, tasks_of
from flota.specs.access.dashboard import as_service
from flota.specs.constraints import node_fits
from flota.specs.networks.firewalls import closed, tcp_port
from flota.specs.networks.node_ports import IMAGE_PORT, VOLUME_PORTS
from flota.specs.networks.node_reach import data_path_of
from flota.specs.routing.reverse_proxy import PORTS, THE_DOOR
from flota.specs.task_states import REPLICAS, is_ready
from flota.v1.checks_pb2 import CheckedPort
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.types_pb2 import NodeTunnels, PortConfig

MAX_PORTS = 100


def asker_of(target: Node, group: Sequence[Node]) -> Node:
    """Choose the node that probes `target`: the next in `group` that can reach its ports, or else `target` itself."""
    at = [one.id for one in group].index(target.id)
    others = (*group[at + 1 :], *group[:at])
    return next((one for one in others if is_open(target, one)), target)


def own_ports_by_asker(
    group: Sequence[Node], added: Collection[str], tunnels: NodeTunnels.ValueType
) -> dict[str, list[CheckedPort]]:
    """Return flota's own TCP ports to probe, by probing node, for each pair of nodes that includes an added node.

    If nothing listens on a port, a refused connection still shows that no firewall blocks it.
    """
    own = {target.id: list(_own_ports(target)) for target in group}
    return {
        asker.id: [
            port
            for target in group
            if asker.id in added or target.id in added
            if may_probe(asker, target, tunnels) and is_open(target, asker)
            for port in own[target.id]
        ]
        for asker in group
    }


def _own_ports(node: Node) -> Iterator[CheckedPort]:
    numbers = [IMAGE_PORT, VOLUME_PORTS[0], VOLUME_PORTS[-1]]
    host, _, port = node.manager_status.address.rpartition(":")
    # Nodes probe each other only at their data path addresses.
    if port.isdigit() and host.strip("[]") == data_path_of(node):
        numbers.append(int(port))
    return (CheckedPort(node_id=node.id, port=number) for number in numbers)


def ports_of(tables: ReadTables, node: Node) -> list[CheckedPort]:
    """Return the ports that the node should serve, each with any reason not to probe it.

    The reverse proxy's ports come first, then each service's first port, then each service's second port, and so on.
    """
    ranked = sorted(set(_published(tables, node.id)))
    taken = {port for _, port, _, untried in ranked if not untried}
    found = [(port, THE_DOOR, "") for port in _proxy_ports(tables, node) if port not in taken]
    found += [(port, name, untried) for _, port, name, untried in ranked]
    ports = [CheckedPort(node_id=node.id, port=port, service=name, untried=why) for port, name, why in found]
    for one in ports:
        if not one.untried and any(not denied.is_only_for_ipv6 for denied in closed(tcp_port(one.port), [node])):
            one.untried = "its firewall denies it"
    for one in [one for one in ports if not one.untried][MAX_PORTS:]:
        one.untried = f"beyond the first {MAX_PORTS}"
    return ports


def _published(tables: ReadTables, node_id: str) -> Iterator[tuple[int, int, str, str]]:
    for service in tables.services:
        if ports := _of_mode(service.endpoint.ports, PortConfig.PUBLISH_MODE_INGRESS):
            replicas = tasks_of(tables, service.id, REPLICAS)
            idle = "" if any(map(is_ready, replicas)) else "no task is ready"
            for rank, port in enumerate(ports):
                yield rank, port.published_port, service.spec.annotations.name, _obstacle(port) or idle
    for task in filter(is_ready, tables.tasks.by("node", node_id)):
        for rank, port in enumerate(_of_mode(task.status.ports.ports, PortConfig.PUBLISH_MODE_HOST)):
            yield rank, port.published_port, task.service_annotations.name, _obstacle(port)


def _of_mode(ports: Sequence[PortConfig], mode: PortConfig.PublishMode.ValueType) -> list[PortConfig]:
    return [port for port in ports if port.publish_mode == mode and 0 < port.published_port < 1 << 16]


def _obstacle(port: PortConfig) -> str:
    """Return why a port cannot be probed, or an empty string. Only TCP can be probed without the program noticing."""
    if port.protocol != PortConfig.PROTOCOL_TCP:
        return PortConfig.Protocol.Name(port.protocol).removeprefix("PROTOCOL_")
    if port.allow:
        return "for some clients only"
    return "for one address or interface" if port.host_address or port.interface else ""


def _proxy_ports(tables: ReadTables, node: Node) -> tuple[int, ...]:
    """The ports on which the node's reverse proxy should answer; none if it has already reported a problem."""
    cluster = next(iter(tables.clusters), Cluster())
    has_routes = any(one.spec.routes for one in (*tables.services, as_service(cluster)))
    answers = node_fits(cluster.spec.front_door_constraints, node) and not node.description.door_trouble
    return PORTS if has_routes and answers else ()
