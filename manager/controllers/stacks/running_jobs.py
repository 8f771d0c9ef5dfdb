"""Finds the tasks that a release must let finish: those of jobs, one-shot services and release commands. Pure."""

from flota.manager.operations.updates.gate_status import is_new_version
from flota.manager.orchestrator.model.tasks import is_gone
from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.services.service_tasks import is_job, is_scheduled, may_end
from flota.specs.task_states import is_release, is_replica
from flota.stacks.one_shots import run_once
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState


def runs_once(tables: ReadTables, service: Service) -> bool:
    """Whether the service is a job without a schedule, or a one-shot service."""
    if is_job(service) or not may_end(service):
        return is_job(service) and not is_scheduled(service)
    about = service.spec.annotations
    stack = tables.services.by("stack", about.labels.get(STACK, ""))
    others = [one.spec for one in stack if one.spec.depends_on and one.id != service.id]
    return about.name in run_once([service.spec, *others])


def is_under_way(tables: ReadTables, task: Task) -> bool:
    """Whether the task is running or may start at any moment. False if its node is down."""
    is_wanted = task.desired_state in (TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE)
    cannot_start = task.status.state < TaskState.TASK_STATE_STARTING and bool(task.status.error)
    return is_wanted and not cannot_start and not is_gone(task, tables.nodes.get(task.node_id))


def interrupted_by(tables: ReadTables, old: Service, new: Service | None) -> list[Task]:
    """The tasks to let finish before a service changes from `old` to `new`, or is removed if `new` is None."""
    if new is None:
        ends_run = is_job(old) or runs_once(tables, old)
    else:
        # An update does not interrupt a release command or a scheduled run.
        is_new_run = old.job_status != new.job_status if is_job(new) else is_new_version(old.spec, new.spec)
        if not (ends_run := is_new_run and runs_once(tables, old)):
            return []
    tasks = tables.tasks.by("service", old.id)
    return [one for one in tasks if (is_release(one) or (ends_run and is_replica(one))) and is_under_way(tables, one)]
