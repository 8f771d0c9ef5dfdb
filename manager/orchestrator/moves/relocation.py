"""Moves running tasks to other nodes, using their service's update order and pace. Pure.

This module starts the moves for drains, reboots and evictions (see relocation_policy.py). rebalance/loop.py starts
rebalancing moves. The new task (`Task.moves`) is on standby until it has a node and the service can spare the old one
(disruption.py). The first moves keep their turn until they have been ready for the monitor time (first_move.py).

replacement.py has the steps within a slot. If the new task fails before it takes over, the old task keeps running. A
drain or an eviction then retries after the restart delay, but a rebalance does not.

Only tasks of replicated services move, because a global service's task belongs to its node. Docker's drain stops all
tasks at once (moby#34139).
"""

from collections.abc import Collection, Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement import image_volumes
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import MOVE, short
from flota.manager.operations.updates.update_status import has_failed, is_paused
from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.model.task_version import awaits_gate
from flota.manager.orchestrator.model.tasks import with_desired_state
from flota.manager.orchestrator.supervision import replacement
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.first_move import unproven_moves
from flota.manager.orchestrator.supervision.lost_nodes.replacing import is_away
from flota.manager.orchestrator.supervision.relocation_policy import is_moved, starts_first
from flota.manager.orchestrator.supervision.restart import schedule, waits, why_ended
from flota.manager.orchestrator.supervision.slots import drop, has_ended, new_replacement_task
from flota.manager.reports.availability import awaits_reboot
from flota.specs.rollout.lifecycle import Phase, classify, is_unschedulable, was_assigned
from flota.specs.rollout.monitoring import ran_for, stopped_at
from flota.specs.rollout.updates import monitor_of
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.task_states import is_terminal, is_wanted
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState

_READY, _RUNNING, _SHUTDOWN = TaskState.TASK_STATE_READY, TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN


def pair_of(slot: Slot) -> tuple[Task, Task] | None:
    """Return the slot's (old, new) tasks if a move is in progress and the old task is still wanted."""
    for new in slot.live:
        if new.moves and is_wanted(new):
            for old in slot.live:
                if old.id == new.replaces and old.desired_state == _RUNNING and not is_terminal(old):
                    return old, new
    return None


def failed_to_move(task: Task, since: float) -> bool:
    """Whether the task was created by a move and failed soon after starting, later than the Unix time `since`."""
    failed = task.moves and classify(task) is Phase.FAILED
    return failed and (ran_for(task) or 0.0) < STABLE_AFTER and stopped_at(task) > since


def advance(service: Service, live: list[Slot], world: World, decision: Decision, budget: Budget) -> list[Slot]:
    """Begin, continue and finish moves. Returns the slots that this decision leaves unchanged."""
    moving = [(slot, pair) for slot in live if len(slot.live) > 1 and (pair := pair_of(slot)) is not None]
    moving_keys = {slot.key for slot, _ in moving}
    leaving = _leaving_tasks(service, (slot for slot in live if slot.key not in moving_keys), world)
    writes = _cancel_misplaced(service, live, world)
    if moving or leaving:
        to_move = moving_keys | {slot.key for slot, _ in leaving}
        unproven = _unproven_slots(service, live, to_move, world, decision)
        for slot, (old, new) in moving:
            if slot.key not in writes:
                may_go = _is_due(new) and _has_turn(slot, old, unproven, world, budget)
                writes[slot.key] = _continue(service, slot, old, new, may_go, world, decision)
        for slot, old in leaving:
            if len(slot.live) > 1:
                writes[slot.key] = _clear_the_way(service, slot, old, world)
            elif _has_turn(slot, old, unproven, world, budget):
                writes[slot.key] = [begin(service, old, world, "", _why(service, old, world))]
    decision.groups += [group for groups in writes.values() for group in groups]
    return [slot for slot in live if not writes.get(slot.key)]


def begin(service: Service, old: Task, world: World, node_id: str, why: str) -> Group:
    """Create the replacement for `old` on `node_id`, or on any suitable node if `node_id` is empty."""
    new = new_replacement_task(service, old, world, why, MOVE)
    new.node_id = node_id
    new.moves = True
    start_first = starts_first(service) and not image_volumes.bindings(old, world.tables)
    return replacement.begin(new, old, [old], world, why, start_first=start_first)


def _leaving_tasks(service: Service, slots: Iterable[Slot], world: World) -> list[tuple[Slot, Task]]:
    """Return the tasks that have to move, and that no release command or canary holds."""
    return [
        (slot, task)
        for slot in slots
        for task in slot.live
        if is_moved(service, task, world.tables) and not awaits_gate(service, task, world.tables)
    ]


def _cancel_misplaced(service: Service, live: list[Slot], world: World) -> dict[Key, list[Group]]:
    """Return the writes that cancel the moves whose chosen node has turned out not to fit the task."""
    return {
        slot.key: drop(service, [task], _SHUTDOWN, world, f"the move is cancelled: {task.status.error}", MOVE)
        for slot in live
        for task in slot.live
        if task.moves and task.node_id and is_unschedulable(task)
    }


def _unproven_slots(
    service: Service, live: list[Slot], to_move: set[Key], world: World, decision: Decision
) -> Collection[int]:
    """Return the slots whose earlier move still keeps its turn. A slot's previous move does not block its next one."""
    settled = (task for slot in live if slot.key not in to_move for task in slot.live)
    unproven = unproven_moves(service, settled, world.now)
    decision.wake(unproven.until)
    return unproven.slots


def _is_due(new: Task) -> bool:
    """Whether a move's new task needs a turn. One that the scheduler has yet to process will soon have a node."""
    return new.desired_state == _READY and (replacement.has_place(new) or not is_unschedulable(new))


def _has_turn(slot: Slot, old: Task, unproven: Collection[int], world: World, budget: Budget) -> bool:
    """Whether `old` may move now. A task on an unreachable node does not wait for the monitor time of other moves."""
    return budget.acquire(slot, () if is_away(world.node(old.node_id)) else unproven)


def _why(service: Service, old: Task, world: World) -> str:
    node = world.node(old.node_id)
    name = world.node_name(old.node_id)
    state = "about to be rebooted" if node is not None and awaits_reboot(node) else "drained"
    cause = f"on {name}: {old.evicted}" if old.evicted else f"{name} is {state}"
    return f"{cause}: starts {'before' if starts_first(service) else 'after'} {short(old.id)} stops"


def _clear_the_way(service: Service, slot: Slot, old: Task, world: World) -> list[Group]:
    """Cancel an update's new task in a slot whose old task must move, if the update cannot proceed.

    That is the case if the update has failed, awaits its release command or canary, or is paused while the new task is
    unschedulable.
    """
    tried = slot.others(old)
    is_stuck = is_paused(service) and all(map(is_unschedulable, tried))
    if not (has_failed(service) or service.gate.stage or is_stuck):
        return []
    return drop(service, tried, _SHUTDOWN, world, f"its update is paused, and {short(old.id)} has to move", MOVE)


def _continue(
    service: Service, slot: Slot, old: Task, new: Task, may_go: bool, world: World, decision: Decision
) -> list[Group]:
    needed = is_moved(service, old, world.tables)
    if has_ended(old, world) and not needed:
        # The old task is lost or must stop immediately. The restart rules will use the existing replacement.
        return []
    if has_ended(new, world):
        if needed and is_terminal(new) and waits(new, world.now):
            decision.wake(seconds(new.not_before))
            return []
        return [_give_up(service, slot, old, new, needed, world)]
    if new.spec != old.spec and world.is_outdated(service, new):
        return drop(service, [new], _SHUTDOWN, world, "its spec is outdated", MOVE)
    if not needed and new.standby and not replacement.has_place(new) and not new.node_id:
        return drop(service, [new], _SHUTDOWN, world, f"the move is cancelled: {short(old.id)} may stay", MOVE)
    if new.desired_state == _RUNNING:
        takes_over = decision.has_started(new, monitor_of(service.spec.update), world)
    elif not decision.has_passed(seconds(new.not_before), world) or not may_go:
        return []
    elif new.on_trial and not new.room_after:
        return [Group(service.id, update=[with_desired_state(new, _RUNNING, world.now)])] if was_assigned(new) else []
    else:
        takes_over = replacement.may_stop_first(new, [old], world)
    return replacement.hand_over(new, [old], world, f"moved: {short(new.id)} takes its place") if takes_over else []


def _give_up(service: Service, slot: Slot, old: Task, new: Task, needed: bool, world: World) -> Group:
    why = f"the move failed: it {why_ended(new, world.node(new.node_id))}"
    group = Group(service.id, update=[with_desired_state(new, _SHUTDOWN, world.now, why, MOVE)])
    if needed:
        group.create += begin(service, old, world, "", f"again, as {short(new.id)} failed").create
        [again] = group.create
        again.ClearField("restarts")
        schedule(again, new, world.now, slot.tasks)
        again.replaces = old.id
        again.moves = again.standby = True
        # The old task is still running, so a failed move does not use up a restart attempt.
        again.restarts.attempts = old.restarts.attempts
        again.restarts.recent[:] = old.restarts.recent
    return group
