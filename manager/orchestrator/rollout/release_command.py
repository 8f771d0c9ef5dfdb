"""Runs the release command: one task per new version, which must succeed before the update begins. Pure.

The command may be a database migration. It therefore never starts twice in one attempt, never runs concurrently with
another release command, and is stopped only by its timeout or with its service. The same task first runs the
once-per-service `pre_start` steps.
"""

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement.image_volumes import unshared_paths
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.operations.updates.decision_log import UPDATE
from flota.manager.operations.updates.update_status import TASK_FAILED, Cause
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.tasks import (
    give_volumes,
    is_node_ready,
    is_over_for_good,
    leave_image_volumes_out,
    make_command,
)
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.rollout.gate_failure import failed
from flota.manager.orchestrator.rollout.release_volumes import release_volumes, stay_with_replicas
from flota.manager.orchestrator.supervision.restart import why_ended
from flota.manager.orchestrator.supervision.slots import drop, new_slot_task
from flota.manager.orchestrator.update.failure_messages import duration
from flota.manager.orchestrator.update.verdicts import is_overdue
from flota.specs.messages.diagnostics import Wording
from flota.specs.rollout.lifecycle import is_desired_to_run, is_unschedulable, was_assigned
from flota.specs.rollout.status import COMMAND_WAITS
from flota.specs.services.hooks import has_release_task, runs_service_steps_in_task, service_steps
from flota.specs.services.service_tasks import quoting_task, was_stopped_with_its_service
from flota.specs.task_states import RELEASE_SLOT, is_terminal
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateConfig

TIMEOUT = 300.0
_RUNS = "the release command runs"
_COMPLETE = TaskState.TASK_STATE_COMPLETE


def has_begun(service: Service, world: World) -> bool:
    """Whether the task for the current attempt has been created."""
    return _task_of(service, world) is not None


def advance(service: Service, world: World, decision: Decision) -> Service:
    """Start the command or check its result, and return the updated service."""
    task = _task_of(service, world)
    if task is not None and task.status.state == _COMPLETE:
        return gate_status.at_step(service, 0, "the release command succeeded", world.now)
    if task is not None:
        if fault := fault_of(service, task, world, decision):
            return fail(service, quoting_task(f"the release command {fault}", task), task.id, world)
        if is_unschedulable(task):
            return gate_status.telling(service, COMMAND_WAITS, world.now)
        has_waited = service.update_status.message == COMMAND_WAITS and was_assigned(task)
        return gate_status.telling(service, _RUNS, world.now) if has_waited else service
    if not has_release_task(service.spec):
        return gate_status.at_step(service, 0, "the release command was removed", world.now)
    if update_status.is_paused(service):
        return service
    if not is_slot_free(service, world):
        service = gate_status.telling(service, "waits for the previous release command to end", world.now)
        limit = UpdatePlan.of(service).deadline + _timeout(service)
        if is_overdue(service, seconds(service.gate.since), limit, world, decision):
            return fail(service, f"the previous release command has not ended within {duration(limit)}", "", world)
        return service
    decision.groups.append(Group(service.id, create=[new_task(service, world)]))
    return gate_status.telling(service, _RUNS, world.now)


def is_slot_free(service: Service, world: World) -> bool:
    """Whether no earlier release command of the service may still be running."""
    return all(is_over_for_good(task, world.node(task.node_id)) for task in world.in_slot(service.id, RELEASE_SLOT))


def fail(service: Service, failure: Wording, task_id: str, world: World, cause: Cause = TASK_FAILED) -> Service:
    """Pause or roll back the update. The failure action `continue` is treated as `pause`."""
    rolls_back = UpdatePlan.of(service).action == UpdateConfig.FAILURE_ACTION_ROLLBACK
    return failed(service, failure, task_id, world, cause, roll_back=rolls_back)


def tidy(service: Service, world: World, decision: Decision) -> None:
    """Shut down finished release command tasks. An obsolete command is cancelled only if it has not started."""
    for task in world.in_slot(service.id, RELEASE_SLOT):
        if not is_desired_to_run(task):
            continue
        is_awaited = task.gate_attempt == service.gate.attempt and gate_status.is_closed(service)
        is_awaited |= task.id == service.rerun.task_id
        why = "succeeded" if task.status.state == _COMPLETE else fault_of(service, task, world, decision)
        if not why and not is_awaited and task.status.state < TaskState.TASK_STATE_STARTING:
            why = "is not needed any longer"
        if why:
            decision.groups += drop(service, [task], TaskState.TASK_STATE_SHUTDOWN, world, f"it {why}", UPDATE)


def _task_of(service: Service, world: World) -> Task | None:
    """Return the current attempt's task. A task interrupted by `service stop` is ignored, so that it runs again."""
    own = (task for task in world.in_slot(service.id, RELEASE_SLOT) if task.gate_attempt == service.gate.attempt)
    return next(
        (other for other in own if other.status.state == _COMPLETE or not was_stopped_with_its_service(other)), None
    )


def fault_of(service: Service, task: Task, world: World, decision: Decision) -> str:
    """Return the reason why the command cannot succeed, or "" while it still can."""
    node = world.node(task.node_id)
    if is_terminal(task) and not task.status.lost:
        return why_ended(task, node)
    if is_over_for_good(task, node):
        return "was lost with its node, and may have run"
    runs = task.HasField("running_since")
    since = max(seconds(task.running_since if runs else task.meta.created_at), seconds(task.download_advanced_at))
    limit = _timeout(service) if runs else UpdatePlan.of(service).deadline
    if is_desired_to_run(task) and not is_overdue(service, since, limit, world, decision):
        return ""
    if was_assigned(task) and not is_node_ready(node):
        return "is on a node that does not answer, and may have run"
    if runs:
        return f"did not end within {duration(limit)}"
    return f"did not start within {duration(limit)}: {task.status.error or task.status.message}"


def _timeout(service: Service) -> float:
    release = service.spec.release
    return release.timeout.ToNanoseconds() / 1e9 if release.HasField("timeout") else TIMEOUT


def new_task(service: Service, world: World) -> Task:
    """Return the task that runs the release command and the once-per-service steps."""
    task = new_slot_task(service, RELEASE_SLOT, world, _COMPLETE, why="runs the release command", by=UPDATE)
    task.gate_attempt = service.gate.attempt
    # Add the once-per-service `pre_start` steps, and mount the network shares that they may write to.
    spec, container = service.spec, task.spec.container
    task.runs_service_steps = bool(service_steps(spec)) and not runs_service_steps_in_task(spec)
    # The task of a command that release 0.10.0 has accepted stays as it was.
    is_new = service.HasField("earlier_release") and service.earlier_release.command != spec.release.command
    checks_files = is_new and not task.runs_service_steps
    volumes = (
        claims_of(spec).volumes.mounts if task.runs_service_steps else release_volumes(service, task, world.tables)
    )
    make_command(task, spec.release.command, checks_files=checks_files)
    if volumes:
        give_volumes(task, volumes)
        stay_with_replicas(task, world.tables)
    if is_new or task.runs_service_steps:
        leave_image_volumes_out(task, service, unshared_paths(service, world.tables) if checks_files else ())
    del container.pre_start[:], container.post_start[:], container.pre_stop[:]
    if task.runs_service_steps:
        container.pre_start.extend(service_steps(spec))
    if not spec.release.command:
        task.runs_only_steps = True
        container.args[:] = spec.task.container.args
    return task
