"""Published ports that refuse connections although their service has all its tasks."""

from collections.abc import Iterable

from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    WARNING,
    Code,
    Findings,
    View,
    each_service,
)
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.store import tasks_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.networks.port_ranges import first_ports
from flota.specs.rollout.lifecycle import is_started_and_healthy
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle, is_job
from flota.specs.services.task_warnings import about_open_ports
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import PortConfig

NO_BACKEND = Code(
    "port-no-backend",
    "network",
    CRITICAL,
    meaning="A service's tasks do not listen on the target of a published TCP port, so connections are refused. It is "
    "a warning if other tasks or ports of the service work, and advice if the service is scaled to zero. flota does "
    "not check ranges of three or more ports, or tasks in the host's network.",
    remedy="Publish the port that the program listens on, and have it listen on 0.0.0.0. Give a program that starts "
    "slowly a health check.",
    grace=20,
    delay=30,
)


@each_service
def published_ports(view: View, service: Service) -> Findings:
    ports = service.endpoint.ports
    if not ports or is_idle(service) or is_job(service):
        return
    name = service.spec.annotations.name
    running = list(filter(is_started_and_healthy, tasks_of(view.store, service.id, REPLICAS)))
    closed = [port for task in running if (port := _closed_port(view, task))]
    if closed and (affected := [one for one in ports if one.target_port == min(closed)]):
        where = f"port {min(closed)} in {closed.count(min(closed))} of {len(running)} tasks of service {name}"
        text = f"{_named(affected)} refuses connections: no program listens at {where}"
        example = next(task for task in running if _closed_port(view, task) == min(closed))
        text = "; ".join(filter(None, (text, about_open_ports(service, example, min(closed)))))
        is_down = len(closed) == len(running) and len({one.target_port for one in ports}) == 1
        severity, cause = CRITICAL if is_down else WARNING, failed_update_id(view, service)
        yield NO_BACKEND.problem(
            service, text, offer(f"flota service ps {shell_words(name)}"), severity=severity, cause=cause
        )
    elif service.spec.HasField("replicated") and not replicas_of(service):
        text = f"{_named(first_ports(service.endpoint))} refuses connections: service {name} is scaled to zero"
        fix = offer(f"flota service scale {shell_words(name)}=1")
        yield NO_BACKEND.problem(service, text, fix, part="replicas", severity=ADVICE)


def _closed_port(view: View, task: Task) -> int:
    node = view.store.nodes.get(task.node_id)
    return node.description.closed_published_ports.get(task.id, 0) if node is not None else 0


def _named(ports: Iterable[PortConfig]) -> str:
    """Name the lowest published port. A port in host mode may have no fixed number."""
    number = min((one.published_port for one in ports if one.published_port), default=0)
    return f"published port {number}" if number else "a published port"
