"""Counts a service's desired and running tasks. Pure.

For a job, these are the unfinished tasks of its current run, and completed tasks are counted separately. A job of ten
that runs two at a time thus shows as in Docker: `2/2 (3/10 completed)`.
"""

from collections.abc import Callable, Collection

from flota.manager.reports.availability import is_overdue
from flota.specs.defaults import mode_of
from flota.specs.rollout.lifecycle import is_down
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import (
    at_rest,
    given_up,
    has_done_its_work,
    is_idle,
    is_job,
    is_outdated,
    may_end,
)
from flota.specs.task_states import is_replica
from flota.v1.control_pb2 import ServiceStatus
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskState


def status_of(
    service: Service, tasks: Collection[Task], node_of: Callable[[str], Node | None], now: float
) -> ServiceStatus:
    """Count the service's tasks. A task that is stopping, or whose node is down or overdue, is not running."""
    mode = mode_of(service.spec)
    job = is_job(service)
    iteration = service.job_status.iteration.index
    running = completed = updated = unknown = 0
    # The nodes with a wanted task. A global service's task and its replacement count as one.
    places: set[str] = set()
    under_way = 0
    has_ended = False
    # Cached by spec version, since all tasks of one version have the same spec.
    outdated: dict[int, bool] = {}
    for task in tasks:
        if (job and task.job_iteration.index != iteration) or not is_replica(task):
            continue
        state = task.status.state
        wanted = task.desired_state <= TaskState.TASK_STATE_COMPLETE
        ran, node = wanted and state == TaskState.TASK_STATE_RUNNING, node_of(task.node_id)
        if ran and node is not None and is_overdue(node, now):
            unknown += 1
        elif ran and not is_down(node):
            running += 1
            version = task.spec_version.index
            if version not in outdated:
                outdated[version] = is_outdated(service, task, None)
            updated += not outdated[version]
        if job and state == TaskState.TASK_STATE_COMPLETE:
            completed += 1
        if wanted and state < TaskState.TASK_STATE_COMPLETE:
            under_way += 1
        if wanted:
            places.add(task.node_id)
        has_ended = has_ended or state > TaskState.TASK_STATE_RUNNING
    if mode == "replicated" and has_ended and not job and may_end(service) and not is_idle(service):
        completed = sum(has_done_its_work(service, task) for task in at_rest(service, tasks).values())
    match mode:
        case _ if is_idle(service):
            desired = 0
        case _ if job:
            desired = under_way
        case "replicated":
            desired = replicas_of(service)
        case "global":
            desired = len(places)
        case _:
            desired = under_way
    return ServiceStatus(
        service_id=service.id,
        desired_tasks=desired,
        running_tasks=running,
        unknown_tasks=unknown,
        completed_tasks=completed,
        updated_tasks=updated,
        given_up_tasks=len(given_up(service, tasks)) if has_ended and not is_idle(service) else 0,
    )
