"""Decides what happens to presumed-lost tasks (lost_nodes/replacing.py) when their node returns. Pure.

The decision waits until the worker reports the task's state, because the machine may have lost power. A task without a
replacement then keeps running, and a job task that succeeded counts as complete. If a replacement is also serving, one
of the two tasks is stopped.
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import ORCHESTRATOR, short
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.tasks import is_gone, is_node_ready, must_leave, with_desired_state
from flota.manager.orchestrator.supervision.lost_nodes.replacing import has_several_replicas, may_have_started
from flota.manager.orchestrator.supervision.relocation_policy import is_moved, starts_first
from flota.manager.reports.availability import is_flapping, is_restarting
from flota.specs.constraints import constraints_hold
from flota.specs.rollout.lifecycle import Phase, classify, is_desired_to_run, was_assigned
from flota.specs.services.service_tasks import STOP, has_done_its_work, is_idle, is_job, is_outdated, place_of
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import is_presumed_lost, is_terminal
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskState

# If a task is not reported within _REPORT_TIMEOUT seconds of its node's return, its stored state is assumed.
_REPORT_TIMEOUT = 30.0
# Seconds between checks while it is unknown whether a replacement task's node is READY or DOWN.
_RECHECK_INTERVAL = 0.25
# Seconds to wait for a starting replacement task after a flapping node has returned.
_START_TIMEOUT = 30.0
_RUNNING, _SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN


def to_decide(service: Service, tasks: Iterable[Task], world: World) -> list[Task]:
    """Return the service's presumed-lost tasks, except those that are still waiting for their node to return."""
    return [
        task
        for task in tasks
        if is_presumed_lost(task)
        and (is_terminal(task) or is_idle(service) or not is_gone(task, world.node(task.node_id)))
    ]


def decide(service: Service, tasks: Iterable[Task], world: World) -> Decision:
    """Return the writes for the tasks from `to_decide`, handling at most one task per slot."""
    decision = Decision()
    decided: set[int | str] = set()
    for task in tasks:
        if place_of(task) not in decided and (changed := _settle(service, task, world, decision)):
            decided.add(place_of(task))
            decision.groups.append(Group(service.id, update=[*changed]))
    return decision


def _settle(service: Service, task: Task, world: World, decision: Decision) -> list[Task]:
    if is_idle(service):
        return [_release(task, world, "the service was stopped, or sleeps", STOP)]
    node = world.node(task.node_id)
    others = [
        other
        for other in world.in_slot(service.id, place_of(task))
        if is_desired_to_run(other) and other.job_iteration == task.job_iteration
    ]
    if has_done_its_work(service, task) and not is_outdated(service, task, node):
        return _resume(task, others, world, "has succeeded while its node was unreachable")
    if node is None or is_terminal(task):
        return [_release(task, world, "")]
    if not _is_reported(task, node, world, decision):
        # Hold back replacements that are not assigned to a node yet, until the original task's state is known.
        return [
            with_desired_state(other, TaskState.TASK_STATE_READY, world.now)
            for other in others
            if not was_assigned(other) and other.desired_state >= _RUNNING
        ]
    if must_leave(node) or not constraints_hold(task, node):
        if _waits_to_be_moved(service, task, others, world):
            return _resume(task, others, world, "runs on until it can be moved: its node is back")
        return [_release(task, world, "its node is back, but does not take the task any longer")]
    return _choose(service, task, node, others, world, decision)


def _waits_to_be_moved(service: Service, task: Task, others: list[Task], world: World) -> bool:
    """Whether a task that must leave its node would still be running if the node had stayed reachable."""
    if any(_serves(other, world) for other in others):
        return False
    if not starts_first(service) and any(was_assigned(other) for other in others):
        return False
    return is_moved(service, with_desired_state(task, task.set_aside.desired_state, world.now), world.tables)


def _choose(
    service: Service, task: Task, node: Node, others: list[Task], world: World, decision: Decision
) -> list[Task]:
    """Choose between the returned task, which has not terminated, and the other wanted tasks in its slot."""
    if any(other.status.state == TaskState.TASK_STATE_COMPLETE for other in others) and is_job(service):
        return [_release(task, world, "its node is back, and a replacement task has done its work")]
    serving = next((other for other in others if _serves(other, world)), None)
    if serving is not None:
        if why := _why_replacement_task_stays(service, task, node, serving, world):
            if _is_in_doubt(world.node(serving.node_id)):
                decision.wake(world.now + _RECHECK_INTERVAL)
                return []
            return [_release(task, world, f"{short(serving.id)} serves in its place and stays: {why}")]
    elif task.status.state < TaskState.TASK_STATE_STARTING and any(map(may_have_started, others)):
        return [_release(task, world, "its node is back, and a replacement task has started before it")]
    elif has_several_replicas(service) and is_flapping(node, world.now) and any(map(_is_starting, others)):
        until = seconds(node.status.since) + _START_TIMEOUT
        if not decision.has_passed(until, world):
            return []
    return _resume(task, others, world, "runs on: its node is back")


def _is_reported(task: Task, node: Node, world: World, decision: Decision) -> bool:
    if not is_node_ready(node):
        return False
    has_new_status = seconds(task.status.applied_at) > seconds(node.status.since)
    if has_new_status and task.status.state < TaskState.TASK_STATE_STARTING:
        # The task has no program whose end could be unknown. Its progress may have displaced its confirmation.
        return True
    at = seconds(node.status.since) + _REPORT_TIMEOUT
    return _is_confirmed(task, node) or decision.has_passed(at, world)


def _is_confirmed(task: Task, node: Node) -> bool:
    """Whether its worker has reported the task since the node returned."""
    return task.set_aside.HasField("reported_at") and seconds(task.set_aside.reported_at) >= seconds(node.status.since)


def _serves(task: Task, world: World) -> bool:
    node = world.node(task.node_id)
    return node is not None and classify(task, node) in (Phase.READY, Phase.ON_TRIAL)


def _is_in_doubt(node: Node | None) -> bool:
    """Whether the node may have failed without being DOWN yet, for example if it has not contacted a new leader."""
    return node is not None and not is_node_ready(node) and not is_restarting(node)


def _is_starting(task: Task) -> bool:
    return task.desired_state == _RUNNING and TaskState.TASK_STATE_ASSIGNED <= task.status.state < _RUNNING


def _why_replacement_task_stays(service: Service, task: Task, node: Node, replacement_task: Task, world: World) -> str:
    """Return the reason for keeping the replacement, or "" to keep the original task.

    Keeping the original restores the service's spread, and preserves a job's progress and a node's local data.
    """
    resumed = with_desired_state(task, task.set_aside.desired_state, world.now)
    if not _serves(resumed, world) or not _is_confirmed(task, node):
        return "this one is not known to be ready"
    if is_outdated(service, task, node) and task.spec_version != replacement_task.spec_version:
        return "it is newer"
    if creation_order(replacement_task.meta) < creation_order(task.meta):
        # The returned task is itself a replacement, and the original task returned earlier.
        return "it was there first"
    several = has_several_replicas(service)
    if is_job(service) or (not several and _writes_to_its_node(task)):
        return ""
    if is_flapping(node, world.now):
        return "this task's node is flapping"
    return "" if several else "it already serves the clients"


def _writes_to_its_node(task: Task) -> bool:
    """Whether the task has data to return to. That of an unnamed volume is disposable, and outdated by now."""
    return bool(claims_of(task).lasting.written)


def _resume(task: Task, others: list[Task], world: World, why: str) -> list[Task]:
    resumed = with_desired_state(task, task.set_aside.desired_state, world.now, why)
    resumed.ClearField("set_aside")
    resumed.on_trial = False
    world.make_newest(resumed, world.in_slot(task.service_id, place_of(task)))
    return [resumed, *(_withdraw(other, f"not needed: {short(task.id)} {why}", world) for other in others)]


def _withdraw(replacement_task: Task, why: str, world: World) -> Task:
    """Stop a replacement task. If it never started, remove it instead of keeping it as history."""
    started = replacement_task.status.state >= TaskState.TASK_STATE_STARTING
    return with_desired_state(replacement_task, _SHUTDOWN if started else TaskState.TASK_STATE_REMOVE, world.now, why)


def _release(task: Task, world: World, why: str, by: str = ORCHESTRATOR) -> Task:
    """Return a copy that is no longer presumed lost, so that its worker stops it."""
    released = with_desired_state(task, _SHUTDOWN, world.now, why, by)
    released.ClearField("set_aside")
    return released
