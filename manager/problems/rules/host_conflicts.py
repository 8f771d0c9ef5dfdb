"""What flota overrides or collides with on its machines: their listeners and subnets."""

from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping

from flota.manager.problems.model import (
    ADVICE,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    each_node,
    whole_swarm,
)
from flota.manager.store import Store, tasks_of
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.enum_names import word
from flota.specs.messages.problems import SUBNET_CONFLICT_CODE
from flota.specs.networks.address_ranges import Range, parsed
from flota.specs.networks.network_options import HOST, is_in_lan
from flota.specs.networks.node_ports import TCP
from flota.specs.networks.port_conflicts import (
    defers_ports,
    ingress_ports,
    is_published_by_docker,
    port_conflicts,
    short_list,
)
from flota.specs.networks.port_ranges import port_ranges, ports_at
from flota.specs.networks.subnets import bridges_of, collisions, overlap, subnets_of
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_started_and_healthy
from flota.specs.routing.reverse_proxy import PORTS
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import Node, Service
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeState, PortConfig

CONFLICT = Code(
    "port-conflict",
    "network",
    WARNING,
    meaning="A program on a node listens on a port that a service publishes there, or that the reverse proxy already "
    "used. Clients then reach the service instead of that program. The exception is [SSH, which keeps its "
    "port](networks.md#ports-that-a-node-needs) and hides the service. If Docker publishes the same port, flota "
    "serves it.",
)
SUBNET_CONFLICT = Code(
    SUBNET_CONFLICT_CODE,
    "network",
    WARNING,
    meaning="A network's subnet overlaps an address or route of a node, so its containers cannot reach machines there. "
    "It is advice for a subnet that you have chosen, which may overlap on purpose.",
    remedy="[Move the network](clouds.md#when-a-node-collides).",
    delay=30,
)


async def port_conflicts_of(store: Store, node: Node) -> list[Problem]:
    """Return the conflicts of one node's ports."""
    hidden = [problem async for problem in _hidden_listeners(store, [node])]
    return [*hidden, *_of_proxy(node)]


@whole_swarm("node", "service")
def listeners(view: View) -> AsyncFindings:
    return _hidden_listeners(view.store, list(view.store.nodes))


async def _hidden_listeners(store: Store, nodes: Iterable[Node]) -> AsyncIterator[Problem]:
    listening: dict[int, dict[str, Node]] = {}
    async for node in each(nodes):
        for listener in node.description.listeners:
            listening.setdefault(listener.port, {})[node.id] = node
    async for service in each(list(store.services) if listening else []):
        if defers_ports(service):
            continue
        shared = list(ports_at(port_ranges(service.endpoint), listening.keys()))
        for number in {port.published_port for port in shared}:
            ports = [port for port in shared if port.published_port == number]
            ingress = ingress_ports(ports)
            for problem in _conflicts(service, ingress, listening[number].values()):
                yield problem
            if host_mode := [port for port in ports if port not in ingress]:
                for problem in _conflicts(service, host_mode, with_host_ports(store, service, listening[number])):
                    yield problem


def with_host_ports(store: Store, service: Service, nodes: Mapping[str, Node]) -> list[Node]:
    """Return those of the nodes that publish host-mode ports. A task on the host's network is a listener instead."""
    running = filter(is_started_and_healthy, tasks_of(store, service.id, REPLICAS))
    node_ids = {task.node_id for task in running if all(network.target != HOST for network in task.spec.networks)}
    return [nodes[node_id] for node_id in node_ids & nodes.keys()]


def _conflicts(service: Service, ports: Iterable[PortConfig], nodes: Collection[Node]) -> Iterator[Problem]:
    name = service.spec.annotations.name
    stack = service.spec.annotations.labels.get(STACK, "")
    handed_back = [node for node in nodes if stack in node.description.handed_back]
    for port, text in port_conflicts(ports, nodes):
        protocol = word(PortConfig.Protocol, port.protocol)
        fix = f"flota service update --publish-rm {shell_words(port.target_port)}/{shell_words(protocol, name)}"
        if returned := [node for node in handed_back if is_published_by_docker(port, [node])]:
            # Docker's side may have the newer data, so the hand-back lets the user choose.
            where = node_name(returned[0])
            fix = f"choose whose data to keep, on {where}: flota stack hand-back {shell_words(stack)}"
        elif is_published_by_docker(port, nodes):
            # Removing the port here would hand it back to a container that may have outdated data.
            fix = (
                "stop Docker's container or service for good: "
                f"docker ps --filter publish={shell_words(port.published_port)}"
            )
        yield CONFLICT.problem(service, f"service {name}: {text}", fix, part=f"{port.published_port}/{protocol}")


@each_node
def reverse_proxy(view: View, node: Node) -> Findings:
    return _of_proxy(node)


def _of_proxy(node: Node) -> Iterator[Problem]:
    if node.status.state == NodeState.NODE_STATE_DOWN:
        return
    name = node_name(node)
    for number in set(PORTS).intersection(node.description.proxy_ports):
        port = PortConfig(protocol=TCP, published_port=number)
        for _, text in port_conflicts([port], [node]):
            constraint = shell_words("--front-door-constraint", f"node.hostname!={name}")
            fix = f"give the program another port, or serve routes on other nodes: flota swarm update {constraint}"
            yield CONFLICT.problem(node, f"the reverse proxy: {text}", fix, part=str(number))


@whole_swarm("node", "network", "cluster")
async def subnets(view: View) -> AsyncFindings:
    nodes = list(view.store.nodes)
    networks = list(view.store.networks)
    holders: dict[Range, set[str]] = {}
    async for node in each(nodes):
        for used in parsed(node.description.address_ranges):
            holders.setdefault(used, set()).add(node_name(node))
    if not any([overlap(subnets_of(one), holders) async for one in each(networks) if not is_in_lan(one.spec)]):
        return
    for collision in collisions(holders, view.store.cluster, networks, nodes):
        names = {name for used in holders if overlap([collision.subnet], [used]) for name in holders[used]}
        subject = Subject("network", collision.network.spec.annotations.name, collision.network.id)
        severity = WARNING if collision.is_movable else ADVICE
        yield SUBNET_CONFLICT.problem(subject, collision.cause(short_list(names)), collision.remedy, severity=severity)


@each_node
def local_subnets(view: View, node: Node) -> Findings:
    if found := overlap(bridges_of(node), parsed(node.description.address_ranges)):
        subnet, used = found
        name = node_name(node)
        text = f"subnet {subnet} of a local network of {name} collides with {used}, an address or route of that node"
        yield SUBNET_CONFLICT.problem(node, text, f"on {name}: flota doctor")
