"""Enforces `depends_on` in the cluster. Pure.

A service's first tasks (for a job: the first of its current run) are created only when all its dependencies meet their
conditions. An update waits in the same way before it replaces tasks, so a stack's services are updated in dependency
order. Updates do not wait for removed or stopped dependencies. Restarts and scale-ups of a running service never wait.
"""

from collections.abc import Iterator

from flota.manager.operations.updates.gate_status import is_at_barrier
from flota.manager.store import ReadTables, tasks_of
from flota.specs.access.ownership import STACK
from flota.specs.rollout.slots import GOALS, Goal, is_met, survey
from flota.specs.rollout.updates import is_under_way
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_asleep, is_job, is_scheduled
from flota.specs.stacks.reruns import rerun_of
from flota.specs.task_states import ORCHESTRATED, is_release, is_terminal
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate
from flota.v1.types_pb2 import Dependency, TaskState


def waits_for(service: Service, tables: ReadTables) -> str:
    """Describe the service's first unmet dependency, or return "" if all are met."""
    return next((why for _, why in unmet_dependencies(service, tables)), "")


def unmet_dependencies(service: Service, tables: ReadTables) -> Iterator[tuple[str, str]]:
    """Yield the name of each dependency that does not meet its condition, and a description of the wait."""
    first = not has_begun(service, tables)
    for dependency in service.spec.depends_on:
        other = tables.services.by_name(dependency.service)
        if dependency.condition == Dependency.CONDITION_COMPLETED:
            rerun = rerun_of(other) if other is not None else None
            if service.restored if rerun is None else rerun.failure:
                continue
        if other is not None and _is_held_back(other, service, tables):
            continue
        why = _unmet(dependency, tables, first)
        if why:
            yield dependency.service, why


def _is_held_back(other: Service, service: Service, tables: ReadTables) -> bool:
    """Whether a stack release updates the dependency `other` only after `service`, so that waiting would deadlock."""
    if other.gate.stage == Gate.STAGE_WAITING:
        return bool(service.gate.stage) or is_at_barrier(other, other.gate.step)
    if not service.gate.barrier or not service.gate.stage or other.spec.stopped:
        return False
    stack = tables.stacks.by_name(service.spec.annotations.labels.get(STACK, ""))
    run = tables.stack_runs.get(stack.run_id) if stack is not None else None
    return run is not None and not run.finished and other.spec.annotations.name in run.pending_services


def stopped_dependency(service: Service, tables: ReadTables) -> str:
    """The name of a stopped service that the first tasks of `service` wait for; empty if there is none."""
    others = filter(None, (tables.services.by_name(dependency.service) for dependency in service.spec.depends_on))
    stopped = next((other.spec.annotations.name for other in others if other.spec.stopped), "")
    has_no_replicas = service.spec.HasField("replicated") and not replicas_of(service)
    is_idle = service.spec.stopped or is_scheduled(service) or has_no_replicas
    return stopped if stopped and not is_idle and not has_begun(service, tables) else ""


def has_begun(service: Service, tables: ReadTables) -> bool:
    """Whether the service has tasks (for a job: in its current run)."""
    tasks = tasks_of(tables, service.id, ORCHESTRATED)
    if is_job(service):
        return any(task.job_iteration.index == service.job_status.iteration.index for task in tasks)
    # After a recovery, a service has only the release commands that ended on lost nodes.
    own = (task for task in tasks if not (is_release(task) and is_terminal(task)) or tables.nodes.get(task.node_id))
    return any(task.desired_state != TaskState.TASK_STATE_REMOVE for task in own)


def _unmet(dependency: Dependency, tables: ReadTables, first: bool) -> str:
    name = dependency.service
    other = tables.services.by_name(name)
    if other is None or (other.spec.stopped and not first):
        # A removed or stopped dependency may never return, so it blocks only a service's first tasks, not its updates.
        return f"service {name}, which does not exist" if first else ""
    goal = {
        Dependency.CONDITION_HEALTHY: "to be healthy",
        Dependency.CONDITION_COMPLETED: "to complete",
    }.get(dependency.condition, "to start")
    if other.spec.stopped:
        return f"service {name} {goal}: it is stopped"
    if is_asleep(other):
        # A sleeping service has already run, and wakes up on the next request.
        return ""
    if is_scheduled(other):
        # A scheduled job has no tasks between runs, so only the `completed` condition applies.
        is_awaited = dependency.condition == Dependency.CONDITION_COMPLETED
        return f"service {name} {goal}" if is_awaited and not other.schedule_status.HasField("succeeded_at") else ""
    surveyed = survey(other, tables.tasks.by("service", other.id), tables.nodes)
    if is_met(other, surveyed, GOALS.get(dependency.condition, Goal.STARTED)):
        return ""
    return f"service {name} {goal}" + (": it is being updated" if is_under_way(other) else "")
