"""Makes one decision for one service, from the rules in this package's folders. Pure.

In the ordinary case, the service's mode decides (`_decide_mode`). Four cases take precedence: a maintenance task needs
a slot, a presumed-lost task has returned, the service is stopped or asleep, or it may have no tasks yet.
"""

import copy
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from flota.manager.clocks.clock import timestamp
from flota.manager.homes.placement import image_volumes
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import update_status
from flota.manager.orchestrator.model.decisions import Decision, Key, World
from flota.manager.orchestrator.model.task_version import updated_in_place
from flota.manager.orchestrator.modes import global_services, jobs, maintenance, one_offs, replicated, runs
from flota.manager.orchestrator.readiness import task_ports
from flota.manager.orchestrator.rollout import dependencies, gate, reruns
from flota.manager.orchestrator.supervision import implicit_volumes
from flota.manager.orchestrator.supervision.lost_nodes import returned
from flota.manager.orchestrator.supervision.slots import drop, new_slot_task
from flota.manager.store import ReadTables
from flota.specs.defaults import UNKNOWN_MODE, mode_of
from flota.specs.messages.diagnostics import write_field
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import STOP, is_asleep, is_idle, is_job, is_outdated, is_scheduled, place_of
from flota.specs.task_states import ORCHESTRATED, is_replica, is_wanted, of_kinds
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateStatus

_MODES = {
    "replicated": replicated.decide,
    "global": global_services.decide,
    "replicated_job": jobs.decide_replicated,
    "global_job": jobs.decide_global,
}


class _Wait(NamedTuple):
    """What a service waits for, in words."""

    reason: str = ""
    # True if the service gets no new task. False if only its update waits, while restarts and scaling go on.
    holds_all_tasks: bool = False


def decide(service_id: str, world: World) -> Decision:
    """Return the writes for one service of any mode, including a deleted service that still has tasks."""
    service = world.tables.services.get(service_id)
    tasks = world.tables.tasks.by("service", service_id)
    if service is None:
        return _remove(service_id, tasks, world)
    if mode_of(service.spec) == UNKNOWN_MODE:
        # A newer release created this mode. Leave the tasks unchanged until a manager of that release leads again.
        return Decision()
    if cleared := maintenance.clear_slots(service, world):
        return Decision(cleared)
    if recorded := implicit_volumes.follow(service, list(tasks), world):
        decision = Decision(recorded, waits=bool(service.waits_for))
        decision.wake(world.now)
        return decision
    decision = _decide_replicas(service, of_kinds(tasks, ORCHESTRATED), world)
    one_offs.tidy(service, world, decision)
    return decision


def _remove(service_id: str, tasks: Iterable[Task], world: World) -> Decision:
    """Remove the tasks of a deleted service, with the directories of their VOLUMEs. Implicit volumes stay."""
    groups = drop(Service(id=service_id), tasks, TaskState.TASK_STATE_REMOVE, world)
    for changed in (changed for group in groups for changed in group.update if isinstance(changed, Task)):
        changed.ClearField("saved_volumes")
    return Decision(groups)


def _decide_replicas(service: Service, tasks: list[Task], world: World) -> Decision:
    """Return the writes for all tasks but the one-off ones."""
    returned_tasks = returned.to_decide(service, tasks, world)
    returns = returned.decide(service, returned_tasks, world)
    if returns.groups:
        # Defer all other decisions until these writes are committed.
        returns.waits = bool(service.waits_for)
        return returns
    if is_idle(service):
        return _shut_down(service, tasks, world)
    decision = _reconcile(service, tasks, world, undecided=frozenset(map(place_of, returned_tasks)))
    if returns.wake_at is not None:
        decision.wake(returns.wake_at)
    return decision


def _shut_down(service: Service, tasks: list[Task], world: World) -> Decision:
    """End the update of a stopped or sleeping service, and in the next decision its tasks."""
    if update_status.is_under_way(service):
        return Decision([Group(service.id, update=[update_status.without_tasks(service, world.now)])])
    why = "no request came: the service sleeps" if is_asleep(service) else "the service was stopped"
    return Decision(drop(service, tasks, TaskState.TASK_STATE_SHUTDOWN, world, why, STOP))


def _reconcile(stored: Service, tasks: list[Task], world: World, undecided: frozenset[Key]) -> Decision:
    """Return the writes that move a service towards its spec, as far as nothing holds it."""
    wait, rerun = _wait_of(stored, world.tables), Decision()
    if stored.HasField("rerun") and not wait.holds_all_tasks:
        reason = reruns.decide(stored, world, rerun)
        if rerun.groups:
            return rerun
        # A retry runs beside the replicas, which have started after the failure.
        if reason and not any(is_replica(task) and is_wanted(task) for task in tasks):
            wait = _Wait(reason, holds_all_tasks=True)
    service = _waiting_for(stored, wait.reason)
    if wait.holds_all_tasks:
        decision = Decision(runs.retire(service, world) if is_scheduled(service) else [])
        if update_status.is_under_way(service):
            service = update_status.without_tasks(service, world.now)
    elif service.recovered_slots and not service.gate.stage:
        return _fill_recovered_slots(service, world)
    else:
        decision = _decide_mode(service, replace(world, held=wait.reason, undecided=undecided))
    if service is not stored:
        _write_service(service, decision)
    _amend_tasks(service, tasks, world, decision)
    decision.waits = bool(wait.reason) or bool(stored.rerun.data_services)
    if rerun.wake_at is not None:
        decision.wake(rerun.wake_at)
    return decision


def _fill_recovered_slots(service: Service, world: World) -> Decision:
    """Recreate a recovered service's slots. The mode would fill the lowest ones, which may have other volumes."""
    changed, running = copy.deepcopy(service), TaskState.TASK_STATE_RUNNING
    changed.ClearField("recovered_slots")
    slots = service.recovered_slots[: replicas_of(service)]
    tasks = [new_slot_task(service, slot, world, running, "the swarm was recovered") for slot in slots]
    return Decision([Group(service.id, update=[changed], create=[*tasks])])


def _decide_mode(service: Service, world: World) -> Decision:
    """Fill, restart, move and update the service's slots, and advance its release command and canary."""
    decide_slots = runs.decide if is_scheduled(service) else _MODES[mode_of(service.spec)]
    decision = decide_slots(service, world)
    gate.decide(service, world, decision)
    return decision


def _wait_of(service: Service, tables: ReadTables) -> _Wait:
    """Return what holds the service: a recovery, a one-off task that has its volume, or an unmet dependency."""
    if reason := service.recovery_hold.reason or one_offs.waits_for(tables.tasks.by("service", service.id)):
        return _Wait(reason, holds_all_tasks=True)
    is_between_runs = is_scheduled(service) and not service.schedule_status.HasField("active")
    if not service.spec.depends_on or is_between_runs:
        return _Wait()
    unmet_dependency = dependencies.waits_for(service, tables)
    if not unmet_dependency:
        return _Wait()
    if not dependencies.has_begun(service, tables):
        return _Wait(unmet_dependency, holds_all_tasks=True)
    return _Wait(unmet_dependency) if _has_update_to_roll_out(service, tables) else _Wait()


def _has_update_to_roll_out(service: Service, tables: ReadTables) -> bool:
    if service.update_status.state == UpdateStatus.STATE_UPDATING:
        return True
    tasks = tables.tasks.by("service", service.id)
    return any(is_wanted(task) and is_outdated(service, task, tables.nodes.get(task.node_id)) for task in tasks)


def _waiting_for(service: Service, reason: str) -> Service:
    """Return the service, or a copy if it does not show this reason yet."""
    if reason == service.waits_for:
        return service
    changed = copy.deepcopy(service)
    changed.waits_for = reason
    return changed


def _write_service(service: Service, decision: Decision) -> None:
    """Add the service to the writes, unless a rule already writes a copy of it."""
    if not any(isinstance(written, Service) for group in decision.groups for written in group.update):
        decision.groups.append(Group(service.id, update=[service]))


def _amend_tasks(service: Service, tasks: list[Task], world: World, decision: Decision) -> None:
    """Write the changes of tasks that neither start nor stop them."""
    if not is_job(service):
        decision.amendments += filter(None, (updated_in_place(service, task, world.tables) for task in tasks))
        decision.amendments += task_ports.amendments(service, tasks, world, decision)
        decision.amendments += image_volumes.with_late_inheritance(service, world.tables)
        decision.amendments += image_volumes.with_saved_volumes(service, world.tables)
    _record_blocked_stops(tasks, world, decision)
    _write_amendments(service, world, decision)


def _record_blocked_stops(tasks: Iterable[Task], world: World, decision: Decision) -> None:
    """Store in the tasks what their planned stops wait for."""
    for task in tasks:
        if str(cause := decision.blocked.get(task.id, "")) != task.blocked_by:
            changed = copy.deepcopy(task)
            write_field(changed, "blocked_by", cause)
            changed.blocked_since.CopyFrom(timestamp(world.now))
            decision.amendments.append(changed)


def _write_amendments(service: Service, world: World, decision: Decision) -> None:
    """Turn the amendments into writes. A decision writes a task only once."""
    written = {changed.id for group in decision.groups for changed in group.update}
    for task in decision.amendments:
        if task.id in written:
            decision.wake(world.now)
        else:
            written.add(task.id)
            decision.groups.append(Group(service.id, update=[task]))
