"""Slot handling shared by all service modes. A slot is a position in a service that runs one task at a time.

A replicated service has numbered slots, and a global service has one slot per node. A slot keeps its old tasks as
history. This module groups tasks into slots, replaces terminated tasks and starts waiting replacements. `replicated`,
`global_services` and `jobs` decide which slots exist, and `update` replaces outdated tasks.
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement import image_volumes
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import ORCHESTRATOR, RESTART, short
from flota.manager.operations.updates.update_status import has_failed
from flota.manager.orchestrator.model.decisions import Decision, Key, MayStop, Slot, World
from flota.manager.orchestrator.model.task_version import awaits_gate, version_for
from flota.manager.orchestrator.model.tasks import (
    Desired,
    is_node_ready,
    must_leave,
    new_task,
    with_desired_state,
    with_traffic,
)
from flota.manager.orchestrator.readiness import task_ports
from flota.manager.orchestrator.supervision.first_move import has_failed_move
from flota.manager.orchestrator.supervision.lost_nodes import replacing
from flota.manager.orchestrator.supervision.relocation_policy import is_moved, leaves_with_its_volume
from flota.manager.orchestrator.supervision.restart import (
    may_start_at,
    no_restart_in_words,
    restarts_in_words,
    schedule,
    should_keep_running,
    should_restart,
    stopping,
    waits,
    why_ended,
)
from flota.manager.reports.availability import is_restarting
from flota.specs.rollout.lifecycle import (
    Phase,
    classify,
    ended_by_itself,
    is_desired_to_run,
    is_unschedulable,
    serves_or_runs_job,
)
from flota.specs.rollout.monitoring import monitor, stopped_at
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import (
    ended_as_expected,
    is_job,
    is_outdated,
    place_of,
    task_order,
    was_stopped_with_its_service,
)
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_presumed_lost, is_replica, is_terminal
from flota.specs.volumes import kept_paths
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.implicit import implicit_mounts
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateStatus


def _running_state(service: Service) -> Desired:
    return TaskState.TASK_STATE_COMPLETE if is_job(service) else TaskState.TASK_STATE_RUNNING


def by_slot(service: Service, tasks: Iterable[Task], per_node: bool) -> dict[Key, Slot]:
    """Group a service's tasks by slot, excluding tasks marked for removal, and determine the live ones.

    A slot is live if it has a wanted task, or if its newest task has terminated and will not be restarted. A rollback
    refills the latter kind of slot once, so that it ends with tasks of the old spec.
    """
    slots: dict[Key, Slot] = {}
    for task in tasks:
        if task.desired_state == TaskState.TASK_STATE_REMOVE or not is_replica(task):
            continue
        key: Key = task.node_id if per_node else task.slot
        slot = slots.get(key)
        if slot is None:
            slots[key] = slot = Slot(key, [])
        slot.tasks.append(task)
    rolling_back = service.update_status.state == UpdateStatus.STATE_ROLLBACK_STARTED
    last_wanted = _running_state(service)
    for slot in slots.values():
        if len(slot.tasks) > 1:
            slot.tasks.sort(key=lambda task: (*task_order(task), task.id))
        slot.live = [task for task in slot.tasks if task.desired_state <= last_wanted]
        if slot.live or was_stopped_with_its_service(slot.newest):
            continue
        if rolling_back and not _ended_in_this_attempt(service, slot.newest):
            continue
        if not should_restart(service, slot.newest, slot.tasks) and not _is_tried_again(service, slot.newest):
            slot.live = [slot.newest]
    return slots


def _ended_in_this_attempt(service: Service, task: Task) -> bool:
    """Whether an up-to-date task ended by itself after the update or rollback began, or was last retried."""
    status = service.update_status
    began = max(seconds(status.started_at), seconds(status.retried_at))
    return ended_by_itself(task) and stopped_at(task) >= began and not is_outdated(service, task, None)


def _is_tried_again(service: Service, task: Task) -> bool:
    """Whether the task failed during an update that a user has since resumed."""
    status = service.update_status
    if status.state != UpdateStatus.STATE_UPDATING or ended_as_expected(service, task):
        return False
    if task.proven and classify(task) is not Phase.FAILED:
        return False
    is_new = seconds(task.meta.created_at) >= seconds(status.started_at) and not is_outdated(service, task, None)
    return is_new and stopped_at(task) < seconds(status.retried_at)


def _serves_beside(slot: Slot, task: Task, world: World) -> bool:
    """Whether another task holds the slot. One that fails its health check may recover, and keeps it."""
    others = ((other, world.node(other.node_id)) for other in slot.live if other is not task and not other.on_trial)
    return any(
        node and classify(other, node) in (Phase.READY, Phase.PORTS_CLOSED, Phase.UNHEALTHY) for other, node in others
    )


def end_trials(service: Service, slot: Slot, world: World, decision: Decision) -> bool:
    """Route traffic to `on_trial` tasks whose predecessor is gone. Return whether there were any.

    A start-first replacement is `on_trial`, and gets no traffic, until it takes over its slot.
    """
    alone = [task for task in slot.live if task.on_trial and not task.standby and not _serves_beside(slot, task, world)]
    decision.groups += [Group(service.id, update=[with_traffic(task, world.now)]) for task in alone]
    return bool(alone)


def has_ended(task: Task, world: World) -> bool:
    """Whether a wanted task needs a replacement, because it has terminated or must leave its node."""
    if is_terminal(task):
        return True
    leaves = task.evicted or (task.node_id and must_leave(world.node(task.node_id)))
    return bool(leaves) and not leaves_with_its_volume(task, world.tables)


def _awaited_until(service: Service, task: Task, world: World) -> float:
    """Return the Unix time until which a task on an unreachable node counts as running. 0 for other tasks."""
    node = world.node(task.node_id)
    if node is None or not replacing.is_away(node) or not replacing.may_have_started(task) or is_presumed_lost(task):
        return 0.0
    at = replacing.lost_at(service, node, world.cluster)
    if is_desired_to_run(task) and node.status.HasField("silent_since"):
        at = max(at, world.tables.waits_restart_at + replacing.lost_after(service, world.cluster))
    # A node that was DOWN under an earlier leader may have recovered during the election.
    is_open = is_desired_to_run(task) or at > world.leads_since
    return max(at, world.found_by) if is_open and seconds(node.status.since) < world.leads_since else at


def give_up(service: Service, slot: Slot, world: World, decision: Decision, may_stop: MayStop, why: str) -> None:
    """Shut down tasks that are tied to their node.

    Tasks on an unreachable node are marked as presumed lost instead, once their `lost-after` time has passed.
    """
    for task in filter(is_desired_to_run, slot.live):
        at = _awaited_until(service, task, world)
        if not decision.has_passed(at, world) or _is_needed(slot, task, world, may_stop):
            continue
        stopped = with_desired_state(
            task, TaskState.TASK_STATE_SHUTDOWN, world.now, "its node is unreachable" if at else why
        )
        if at:
            replacing.set_aside(stopped, task)
        decision.groups.append(Group(service.id, update=[stopped]))


def _is_needed(slot: Slot, task: Task, world: World, may_stop: MayStop) -> bool:
    """Whether a task that has to leave its node is at work, and its service cannot spare it yet."""
    node = world.node(task.node_id)
    return node is not None and not is_restarting(node) and serves_or_runs_job(task, node) and not may_stop(slot)


def reconcile(service: Service, slot: Slot, world: World, decision: Decision, may_stop: MayStop) -> bool:
    """Replace the terminated tasks of a live slot, and start replacements that are due.

    Returns True if the updater must skip the slot: it has uncommitted writes, or waits for an unreachable node.
    """
    if slot.key not in world.undecided and len(slot.live) == 1 and _is_settled(slot.live[0], world):
        return False
    running = _running_state(service)
    if end_trials(service, slot, world, decision) or slot.key in world.undecided:
        return True
    busy = False
    for task in slot.live:
        if task.desired_state > running or is_moved(service, task, world.tables):
            continue
        if (at := _awaited_until(service, task, world)) > world.now and not _serves_beside(slot, task, world):
            busy = True
            decision.wake(at)
        elif has_ended(task, world):
            if awaits_gate(service, task, world.tables) or _is_needed(slot, task, world, may_stop):
                continue
            if waits(task, world.now):
                decision.wake(seconds(task.not_before))
                continue
            busy = True
            decision.groups.append(_restart(service, slot, task, world))
        elif task.desired_state == TaskState.TASK_STATE_READY:
            in_slot = world.in_slot(service.id, slot.key)
            at = may_start_at(task, in_slot, world.node, world.tables.waits_restart_at)
            if decision.has_passed(max(at, _stopped_by(service, in_slot, world)), world):
                busy = True
                decision.groups.append(Group(service.id, update=[with_desired_state(task, running, world.now)]))
    return busy


def _is_settled(task: Task, world: World) -> bool:
    """Whether the task is running and can stay. This fast path covers nearly all tasks of a large service."""
    if classify(task) is not Phase.READY or task.desired_state != TaskState.TASK_STATE_RUNNING or task.evicted:
        return False
    node = world.node(task.node_id)
    return is_node_ready(node) and not must_leave(node)


def _stopped_by(service: Service, in_slot: Iterable[Task], world: World) -> float:
    """Return the Unix time at which the slot's unwanted tasks on unreachable nodes count as stopped."""
    unwanted = (task for task in in_slot if not is_desired_to_run(task))
    return max((_awaited_until(service, task, world) for task in unwanted), default=0.0)


def _restart(service: Service, slot: Slot, task: Task, world: World) -> Group:
    """Shut down a task that has ended, and replace it if its restart policy allows that."""
    why = why_ended(task, world.node(task.node_id))
    is_replaced = any(_takes_over(service, other, task, world) for other in slot.others(task))
    is_lost = replacing.is_away(world.node(task.node_id)) and not _serves_beside(slot, task, world)
    is_given_up = not is_replaced and not should_restart(service, task, slot.tasks, is_lost=is_lost)
    message = f"{why}; {no_restart_in_words(service, task)}" if is_given_up else why
    stopped = with_desired_state(task, TaskState.TASK_STATE_SHUTDOWN, world.now, message, RESTART)
    stopped.failed_move = is_given_up and has_failed_move(service, task)
    if is_lost:
        replacing.set_aside(stopped, task)
    if is_given_up and task is not slot.newest:
        # The newest task determines whether the slot is refilled. Make this task sort after the newer task that an
        # update or move abandoned.
        world.make_newest(stopped, slot.tasks)
    if is_replaced or is_given_up:
        return Group(service.id, update=[stopped])
    message = f"{short(task.id)} {why}; {restarts_in_words(task, slot.tasks, world.now)}"
    successor = new_replacement_task(service, task, world, message, RESTART)
    successor.on_trial = task.on_trial
    if task.inherited_volumes.starts_beside and any(map(is_desired_to_run, slot.others(task))):
        successor.inherited_volumes.starts_beside = True
    successor.failed_move = has_failed_move(service, task)
    schedule(successor, task, world.now, slot.tasks)
    return Group(service.id, create=[successor], update=[stopped])


def _takes_over(service: Service, other: Task, task: Task, world: World) -> bool:
    """Whether `other` already serves as the replacement for `task`. False if `other` is outdated or stuck."""
    if has_ended(other, world):
        return False
    if other.moves and other.replaces == task.id:
        return True
    is_stable = monitor(other, STABLE_AFTER, world.now).until <= world.now
    stuck = is_unschedulable(other) or ((other.restarts.short_runs or has_failed(service)) and not is_stable)
    return not stuck and not world.is_outdated(service, other)


def new_replacement_task(service: Service, task: Task, world: World, why: str, by: str) -> Task:
    """Create a waiting replacement for `task`. It keeps the old task's spec if an update has not reached the slot."""
    version = version_for(service, task, world.tables)
    return new_slot_task(version, place_of(task), world, TaskState.TASK_STATE_READY, why, by)


def new_slot_task(service: Service, key: Key, world: World, desired: Desired, why: str, by: str = ORCHESTRATOR) -> Task:
    """Create a task for a slot. `why` is added to its decision log."""
    number, node_id = (key, "") if isinstance(key, int) else (0, key)
    task = new_task(world.cluster, service, number, node_id, desired, world.now, world.rng, why, by)
    # Further replicas must see what a single one has written below its mount.
    task.merges_image_volumes |= any(other.merges_image_volumes for other in world.in_slot(service.id, 1))
    if is_replica(task) and image_volumes.is_covered(service):
        stored = world.tables.services.get(service.id) or service
        task.inherited_volumes.CopyFrom(image_volumes.inheritance(stored, task.spec, world.tables))
        held = kept_paths.held(kept_paths.inherited(task.inherited_volumes))
        task.implicit_mounts.extend(one for one in implicit_mounts(stored) if one.target in held)
    if not is_job(service):
        task_ports.set_ports(task, service, world)
    return task


def fill(service: Service, key: Key, world: World, why: str) -> Group:
    """Create a task for an empty slot. It waits for earlier tasks of the slot to stop.

    A service with `sleep_after` starts the task immediately, because a client request may be waiting for it. Such a
    service waits only if the two tasks could write to the same files.
    """
    running = _running_state(service)
    at_once = service.spec.HasField("sleep_after") and not claims_of(service).written.mounts
    before = [] if at_once else stopping(world.in_slot(service.id, key), world.node)
    before += [other for other in world.in_slot(service.id, key) if _awaited_until(service, other, world) > world.now]
    task = new_slot_task(service, key, world, TaskState.TASK_STATE_READY if before else running, why)
    if before:
        task.replaces = before[-1].id
    last = max(world.in_slot(service.id, key), key=slot_order, default=None)
    if last is not None and ended_by_itself(last) and last.desired_state == TaskState.TASK_STATE_SHUTDOWN:
        # A resumed update or a rollback is retrying the slot. The new task must pass the same checks as the last one.
        task.replaces_running = should_keep_running(last)
    return Group(service.id, create=[task])


def drop(
    service: Service, tasks: Iterable[Task], desired: Desired, world: World, why: str = "", by: str = ORCHESTRATOR
) -> list[Group]:
    """Return one write per task that sets its desired state. SHUTDOWN keeps the task as history, REMOVE does not."""
    return [
        Group(service.id, update=[with_desired_state(task, desired, world.now, why, by)])
        for task in tasks
        if task.desired_state < desired
    ]
