"""Published ports that refuse connections although their service has all its tasks, or that a node's program has."""

from collections.abc import Iterable

from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    View,
    each,
    each_service,
    whole_swarm,
)
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.store import tasks_of
from flota.specs.enum_names import word
from flota.specs.networks.port_conflicts import ingress_ports, port_conflicts
from flota.specs.rollout.lifecycle import is_up
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle, is_job
from flota.specs.services.task_warnings import about_open_ports
from flota.v1.network_options import HOST
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.port_ranges import first_ports, port_ranges, ports_at
from flota.v1.task_states import REPLICAS
from flota.v1.types_pb2 import PortConfig

NO_BACKEND = Code(
    "port-no-backend",
    "network",
    CRITICAL,
    meaning="A service's tasks do not listen on the target of a published TCP port, so connections are refused. "
    "It is a warning if other tasks or other ports of the service work, and advice if the service is scaled to zero. "
    "Ranges of three or more ports are not checked, because programs often open those on demand. Nor are tasks in "
    "the host's network.",
    remedy="Publish the port that the program listens on, and have it listen on 0.0.0.0. Remove a port that is not "
    "needed with `flota service update --publish-rm`. Give a program that starts slowly a health check.",
    grace=20,
    delay=30,
)
CONFLICT = Code(
    "port-conflict",
    "network",
    WARNING,
    meaning="A program of a node listens on a port that a service publishes there. The port hides that "
    "program from its clients. [SSH keeps its port](networks.md#ports-that-a-node-needs), so that the service is "
    "unreachable there.",
    remedy="Publish another port, or only on another address, or stop the program.",
)


@whole_swarm("node", "service")
async def conflicts(view: View) -> AsyncFindings:
    listening: dict[int, dict[str, Node]] = {}
    async for node in each(list(view.store.nodes)):
        for listener in node.description.listeners:
            listening.setdefault(listener.port, {})[node.id] = node
    async for service in each(list(view.store.services) if listening else []):
        shared = list(ports_at(port_ranges(service.endpoint), listening.keys()))
        for number in {port.published_port for port in shared}:
            ports = [port for port in shared if port.published_port == number]
            nodes, ingress = listening[number], ingress_ports(ports)
            for problem in _conflicts(service, ingress, nodes.values()):
                yield problem
            if host_mode := [port for port in ports if port not in ingress]:
                holders = nodes.keys() & _nodes_with_host_ports(view, service)
                for problem in _conflicts(service, host_mode, (nodes[node_id] for node_id in holders)):
                    yield problem


def _nodes_with_host_ports(view: View, service: Service) -> set[str]:
    """A task on the host's network does not count, because it is the listener."""
    running = filter(is_up, tasks_of(view.store, service.id, REPLICAS))
    return {task.node_id for task in running if all(network.target != HOST for network in task.spec.networks)}


def _conflicts(service: Service, ports: Iterable[PortConfig], nodes: Iterable[Node]) -> Findings:
    name = service.spec.annotations.name
    for port, text in port_conflicts(ports, nodes):
        protocol = word(PortConfig.Protocol, port.protocol)
        fix = f"flota service update --publish-rm {port.target_port}/{protocol} {name}"
        yield CONFLICT.problem(service, f"service {name}: {text}", fix, part=f"{port.published_port}/{protocol}")


@each_service
def published_ports(view: View, service: Service) -> Findings:
    ports = service.endpoint.ports
    if not ports or is_idle(service) or is_job(service):
        return
    name = service.spec.annotations.name
    running = list(filter(is_up, tasks_of(view.store, service.id, REPLICAS)))
    closed = [port for task in running if (port := _closed_port(view, task))]
    if closed and (affected := [one for one in ports if one.target_port == min(closed)]):
        where = f"port {min(closed)} in {closed.count(min(closed))} of {len(running)} tasks of service {name}"
        text = f"{_named(affected)} refuses connections: no program listens at {where}"
        example = next(task for task in running if _closed_port(view, task) == min(closed))
        text = "; ".join(filter(None, (text, about_open_ports(service, example, min(closed)))))
        is_down = len(closed) == len(running) and len({one.target_port for one in ports}) == 1
        severity, cause = CRITICAL if is_down else WARNING, failed_update_id(view, service)
        yield NO_BACKEND.problem(service, text, f"flota service ps {name}", severity=severity, cause=cause)
    elif service.spec.HasField("replicated") and not replicas_of(service):
        text = f"{_named(first_ports(service.endpoint))} refuses connections: service {name} is scaled to zero"
        yield NO_BACKEND.problem(service, text, f"flota service scale {name}=1", part="replicas", severity=ADVICE)


def _closed_port(view: View, task: Task) -> int:
    node = view.store.nodes.get(task.node_id)
    return node.description.closed_published_ports.get(task.id, 0) if node is not None else 0


def _named(ports: Iterable[PortConfig]) -> str:
    """Name the lowest published port. A port in host mode may have no fixed number."""
    number = min((one.published_port for one in ports if one.published_port), default=0)
    return f"published port {number}" if number else "a published port"
