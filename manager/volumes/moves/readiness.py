"""Decides whether the tasks that a move has stopped are ready on the new node, or have failed there. Pure."""

import math
from dataclasses import dataclass

from flota.manager.clocks.clock import seconds
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.reports.confirmations import is_confirmed
from flota.manager.store import ReadTables
from flota.manager.volumes.handover.groups import Group
from flota.manager.volumes.handover.needs import slot_name
from flota.manager.volumes.moves.targets import name_of
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.rollout.monitoring import CRASH_LOOP_FAILURES, is_crash_looping, ran_since, ready_since, started_at
from flota.specs.services.replicas import replicas_of
from flota.specs.sort_keys import creation_order
from flota.v1.objects_pb2 import Service, Task, VolumeMove
from flota.v1.types_pb2 import TaskState

# Seconds for a task to be assigned to the new node.
PLACEMENT_TIMEOUT = 60.0
# The longest time for which a task without a health check must run before it counts as ready.
_MAX_MONITOR = 30.0
_FAILED = (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)


@dataclass(frozen=True)
class Readiness:
    """The state of one slot on the new node. It is ready if it has neither a `failure` nor a `wait_until`."""

    task: Task
    # For users: why the slot counts as failed.
    failure: str = ""
    # Both are wall times: when to check an unready slot again, and when a ready slot's task started running.
    wait_until: float | None = None
    running_since: float = 0.0
    # Whether the slot only waits for the node to confirm that the task is still running.
    is_unconfirmed: bool = False


def of_stopped_slots(move: VolumeMove, group: Group, tables: ReadTables, now: float) -> list[Readiness]:
    """The state of each slot that ran before the move and is still wanted."""
    slots = list(move.stopped)
    if not slots and move.HasField("stopped_at"):
        # A move that release 0.2.0 has stored lacks the slots.
        slots = [VolumeMove.Slot(service_id=task.service_id, slot=task.slot) for task in group.future if task.id]
    found = []
    for slot in slots:
        service = tables.services.get(slot.service_id)
        if service is not None and (readiness := _of_slot(move, service, slot, tables, now)) is not None:
            found.append(readiness)
    return found


def _of_slot(
    move: VolumeMove, service: Service, slot: VolumeMove.Slot, tables: ReadTables, now: float
) -> Readiness | None:
    tasks = [task for task in tables.tasks.by("service", service.id) if task.slot == slot.slot]
    tasks.sort(key=lambda task: creation_order(task.meta))
    failed = [
        task
        for task in tasks
        if task.node_id == move.target_id
        and task.status.state in _FAILED
        and task.meta.created_index > slot.created_index
        and task.desired_state != TaskState.TASK_STATE_REMOVE
    ]
    wanted = [task for task in tasks if task.desired_state <= TaskState.TASK_STATE_COMPLETE]
    if not wanted:
        # Either the restart policy allows no further attempt, or the slot was removed by scaling down.
        return _failure(failed[-1], "failed", move, tables) if failed and replicas_of(service) else None
    task, plan = wanted[-1], UpdatePlan.of(service)
    started = started_at(task, min(plan.trial, _MAX_MONITOR)) if task.node_id == move.target_id else math.inf
    timeout = plan.deadline if math.isfinite(plan.deadline) else UPDATE_DEADLINE_SECONDS
    if started < math.inf:
        return _of_running(task, started, max(timeout, UPDATE_DEADLINE_SECONDS), move, tables, now)
    # A single failure may only mean that a dependency is still starting.
    if is_crash_looping(task, failed, now):
        return _failure((failed or wanted)[-1], f"failed {CRASH_LOOP_FAILURES} times", move, tables)
    if not task.node_id and not failed:
        timeout = min(timeout, PLACEMENT_TIMEOUT)
    if now < (deadline := max(seconds(move.since), tables.waits_restart_at) + timeout):
        return Readiness(task, wait_until=deadline)
    return _failure((failed or wanted)[-1], f"was not ready within {timeout:g} s", move, tables)


def _of_running(
    task: Task, started: float, timeout: float, move: VolumeMove, tables: ReadTables, now: float
) -> Readiness:
    if started > now:
        return Readiness(task, wait_until=started)
    if started == ready_since(task) or is_confirmed(task, started, tables):
        return Readiness(task, running_since=ran_since(task))
    if now < (deadline := max(started, tables.waits_restart_at) + timeout):
        return Readiness(task, wait_until=deadline, is_unconfirmed=True)
    return _failure(task, "was not confirmed as running", move, tables)


def _failure(task: Task, what: str, move: VolumeMove, tables: ReadTables) -> Readiness:
    cause = task.status.error or task.status.message
    text = f"{slot_name(task)} {what} on {name_of(move.target_id, tables)}"
    return Readiness(task, failure=f"{text}: {cause}" if cause else text)
