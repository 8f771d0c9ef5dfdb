"""The lines of `route explain` about what is wrong behind a route: its certificate, tasks and port."""

from collections.abc import Iterable, Iterator, Sequence

from flota.specs.access.dashboard import as_service
from flota.specs.messages.command_lines import shell_words
from flota.specs.rollout.lifecycle import is_slow_to_listen, is_started_and_healthy
from flota.specs.routing.reverse_proxy import DASHBOARD, retry_advice
from flota.specs.routing.route_order import backend_port
from flota.specs.services.service_tasks import is_asleep
from flota.specs.task_states import is_replica, is_wanted
from flota.terminal.output.tasks import nothing_listens
from flota.terminal.session import Session
from flota.v1.control_pb2 import (
    GetClusterRequest,
    GetServiceRequest,
    ListFilters,
    ListServiceStatusesRequest,
    ListTasksRequest,
)
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.routes_pb2 import HttpRoute

_MAX_NAMED_PORTS = 5


async def health(
    session: Session, service_id: str, route: HttpRoute, nodes: Iterable[Node], reaches_tasks: bool
) -> list[tuple[str, str]]:
    """Return (label, text) lines. A healthy route has none. Raises AioRpcError."""
    control = session.control
    if service_id == DASHBOARD:
        return list(_issuance(as_service((await control.GetCluster(GetClusterRequest())).cluster), route))
    service = (await control.GetService(GetServiceRequest(service_id=service_id))).service
    lines = list(_issuance(service, route))
    if reaches_tasks:
        listed, counted = await session.gather(
            control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=[service_id]))),
            control.ListServiceStatuses(ListServiceStatusesRequest(service_ids=[service_id])),
        )
        tasks = [task for task in listed.tasks if is_replica(task) and is_wanted(task)]
        lines += _missing_tasks(service, tasks, sum(status.desired_tasks for status in counted.statuses))
        lines += _closed_port(backend_port(route), tasks, nodes)
    return lines


def _issuance(service: Service, route: HttpRoute) -> Iterator[tuple[str, str]]:
    if error := service.certificate_troubles.get(route.host):
        yield "Issuance", f"the last attempt failed: {error}; {retry_advice(route.host)}"


def _missing_tasks(service: Service, tasks: Sequence[Task], desired: int) -> Iterator[tuple[str, str]]:
    ready = sum(map(is_started_and_healthy, tasks))
    if is_asleep(service):
        yield "Tasks", "none: the service sleeps until a request wakes it"
    elif service.spec.stopped:
        yield "Tasks", "none: the service is stopped"
    elif not desired and not ready:
        yield "Tasks", "none: the service has no replicas"
    elif ready < desired:
        yield "Tasks", f"{ready} of {desired} are ready: flota service ps {shell_words(service.spec.annotations.name)}"


def _closed_port(port: int, tasks: Sequence[Task], nodes: Iterable[Node]) -> Iterator[tuple[str, str]]:
    # A node reports one closed port for each task, which may be that of another route.
    reported = {task_id: closed for node in nodes for task_id, closed in node.description.silent_ports.items()}

    def is_closed(task: Task) -> bool:
        lacks_a_port = task.id in reported or is_slow_to_listen(task)
        return reported.get(task.id) == port or (lacks_a_port and port not in task.status.container.listening_ports)

    if closed := list(filter(is_closed, tasks)):
        others = sorted(set(closed[0].status.container.listening_ports) - {port})[:_MAX_NAMED_PORTS]
        instead = f" (open: {', '.join(map(str, others))})" if others else ""
        yield "Port", f"closed in {len(closed)} of {len(tasks)} tasks{instead}; {nothing_listens(port)}"
