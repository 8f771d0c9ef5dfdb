"""The updater: replaces outdated tasks slot by slot, until the update is completed, paused or rolled back.

Pure and level-triggered: all state is in the service's `update_status` and its tasks. Each decision takes one `_step`:

1. progress.py evaluates the slots, from the verdict on each slot's new task (verdicts.py).
2. If the share of failed or late slots exceeds `max_failure_ratio`, or if no slot is left, endings.py ends the update.
3. Otherwise batch.py begins as many slots as the parallelism allows, and continues those in progress.

A rollback is an update to the previous spec, and takes the same steps. No task is replaced until the version has passed
its gate (rollout/gate.py). When a user pauses an update, slots in progress are finished and no new ones start.

Based on SwarmKit's manager/orchestrator/update.
"""

import copy

from flota.manager.clocks.clock import seconds
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.operations.updates.decision_log import short
from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.moves.relocation import pair_of
from flota.manager.orchestrator.supervision import replacement
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import drop
from flota.manager.orchestrator.update import endings
from flota.manager.orchestrator.update.batch import Batch
from flota.manager.orchestrator.update.progress import Progress, up_to_date_task
from flota.manager.orchestrator.update.stalls import stall_of
from flota.manager.orchestrator.update.verdicts import Outcome, is_overdue
from flota.specs.rollout.updates import is_open
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import TaskState, UpdateStatus

_CLOCK_ROUNDING = 0.001


def decide(
    stored: Service, live: list[Slot], at_rest: list[Slot], world: World, decision: Decision, budget: Budget
) -> None:
    """Add the update's next writes to `decision`.

    `live` are all slots. `at_rest` are the slots with no other writes.
    """
    if update_status.has_failed(stored) or gate_status.is_closed(stored):
        decision.groups += [group for slot in at_rest for group in replacement.withdraw(stored, slot, world)]
        return
    dirty = [slot for slot in live if _is_dirty(stored, slot, world)]
    resting = {slot.key for slot in at_rest}
    has_update = is_open(stored) or any(world.is_outdated(stored, task) for slot in dirty for task in slot.live)
    if not has_update:
        _drop_duplicates(stored, [slot for slot in dirty if slot.key in resting], world, decision)
        return
    service = _with_current_status(stored, world)
    progress = Progress(service, live, dirty, world, decision)
    if (ended := _step(progress, resting, budget)) is not None:
        service = ended
    if service is not stored:
        # Write the service first, so that an update's tasks are never older than its start time.
        decision.groups.insert(0, Group(service.id, update=[service]))


def _step(progress: Progress, resting: set[Key], budget: Budget) -> Service | None:
    """Add the slots' writes to the decision. Returns the updated service if the update has completed or failed."""
    service, world = progress.service, progress.world
    if update_status.is_paused(service):
        # A user has paused the update, so it does not end, and only the slots in progress go on.
        if not progress.has_too_many_failures():
            _advance(progress, resting, budget)
        return None
    if failure := progress.failed_pulls():
        return endings.fail(progress, failure, because=f"as {failure}")
    if progress.has_too_many_failures():
        return endings.fail_by(progress, progress.failures[0])
    if not progress.awaits_new_tasks():
        stall = stall_of(service, progress.live, progress.to_do, progress.plan, world)
        if stall is None and not progress.to_do:
            _record_proofs(progress)
            return endings.finish(progress)
        if stall is not None and is_overdue(service, stall.since, stall.limit, world, progress.decision):
            return endings.fail(progress, stall.reason, cause=stall.cause)
    _advance(progress, resting, budget)
    return None


def _advance(progress: Progress, resting: set[Key], budget: Budget) -> None:
    Batch(progress, resting, budget).advance()
    _record_proofs(progress)


def _is_dirty(service: Service, slot: Slot, world: World) -> bool:
    """Whether the slot has an outdated task, or a second task that no move has created."""
    if len(slot.live) > 1 and pair_of(slot) is None:
        return True
    return any(world.is_outdated(service, task) for task in slot.live)


def _with_current_status(service: Service, world: World) -> Service:
    """Return the service, or a copy whose status shows that the update has begun, and what it waits for."""
    status = service.update_status
    message = f"waits for {world.held}" if world.held else "update in progress"
    if not is_open(service):
        return update_status.begun(service, message, world.now)
    if seconds(status.started_at) > world.now + _CLOCK_ROUNDING:
        return update_status.begun_by_now(service, world.now)
    if status.state == UpdateStatus.STATE_UPDATING and message != status.message:
        return update_status.with_message(service, message, world.now)
    return service


def _record_proofs(progress: Progress) -> None:
    """Set `proven` on tasks that passed the monitor time, so that the result survives the loss of their node."""
    for verdict in progress.verdicts.values():
        task = verdict.task
        runs_once = is_terminal(task) and not task.replaces_running
        if verdict.outcome is Outcome.PROVEN and not task.proven and not runs_once:
            proven = copy.deepcopy(task)
            proven.proven = True
            progress.decision.amendments.append(proven)


def _drop_duplicates(service: Service, slots: list[Slot], world: World, decision: Decision) -> None:
    """If a slot has up-to-date tasks, keep the most advanced one, and shut down the slot's other live tasks.

    Retrying a commit can create such duplicates.
    """
    for slot in slots:
        if (kept := up_to_date_task(service, slot, world)) is not None:
            why = f"surplus task: {short(kept.id)} runs in its slot"
            decision.groups += drop(service, slot.others(kept), TaskState.TASK_STATE_SHUTDOWN, world, why)
