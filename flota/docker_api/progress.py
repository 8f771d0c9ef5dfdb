"""Adapts tasks so that Docker's client can follow a service's progress. Pure.

The client lists a service's tasks with the filter `_up-to-date`, keeps one for each slot or node, and counts the
running or completed ones (docker/cli, cli/command/service/progress).
"""

import copy
from collections.abc import Collection, Mapping

from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.rollout.status import is_updating
from flota.specs.services.service_tasks import is_outdated
from flota.specs.task_states import is_replica, is_terminal, is_wanted
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskState


def docker_slot(task: Task) -> int:
    """The task's slot in Docker's API, which numbers the slots of a job from 0."""
    return task.slot - 1 if task.slot and task.HasField("job_iteration") and is_replica(task) else task.slot


def is_up_to_date(task: Task, service: Service | None, node: Node | None = None) -> bool:
    """Whether a task is a replica that the orchestrator would not replace, or belongs to a job's current run."""
    if service is None or not is_replica(task):
        return False
    if service.HasField("job_status"):
        # The client prefers a running task to a completed one, so a task on a lost node would hide its replacement.
        is_abandoned = task.desired_state > TaskState.TASK_STATE_COMPLETE and not is_terminal(task)
        return task.job_iteration.index == service.job_status.iteration.index and not is_abandoned
    return not is_outdated(service, task, node)


def with_readiness(tasks: Collection[Task], services: Mapping[str, Service], nodes: Mapping[str, Node]) -> list[Task]:
    """Return the tasks. Running tasks that the client must not count yet get the state `starting`.

    This applies to unready tasks, and to the first batch of a global service's update during its monitor period. The
    client does not know how many nodes remain, so it would mistake the pause after that batch for the update's end.
    """
    has_outdated, has_proven = set(), set()
    for task in tasks:
        service = services.get(task.service_id)
        if service is None or task.slot or not is_updating(service) or not is_wanted(task):
            continue
        if is_outdated(service, task, nodes.get(task.node_id)):
            has_outdated.add(service.id)
        elif task.proven:
            has_proven.add(service.id)
    in_first_batch = has_outdated - has_proven
    return [
        _as_starting(task) if classify(task) is Phase.UNHEALTHY or task.service_id in in_first_batch else task
        for task in tasks
    ]


def _as_starting(task: Task) -> Task:
    if task.status.state != TaskState.TASK_STATE_RUNNING:
        return task
    shown = copy.deepcopy(task)
    shown.status.state = TaskState.TASK_STATE_STARTING
    return shown
