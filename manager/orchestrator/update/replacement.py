"""The writes by which an update replaces the task of one slot; update/updater.py decides when. Pure."""

from flota.manager.changes import Group
from flota.manager.clock import timestamp
from flota.manager.orchestrator.decision_log import UPDATE, short
from flota.manager.orchestrator.restart import link_replacement
from flota.manager.orchestrator.slots import Decision, Slot, World, drop, new_slot_task
from flota.manager.orchestrator.tasks import is_gone, serves, with_desired_state
from flota.manager.orchestrator.update import standby
from flota.manager.orchestrator.update.plan import Plan
from flota.specs.rollout.lifecycle import Phase, classify, is_unschedulable
from flota.specs.rollout.monitoring import ran_since, stopped_at
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import is_outdated
from flota.v1.objects_pb2 import Service, Task
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import TaskState

_READY, _RUNNING, _SHUTDOWN = TaskState.TASK_STATE_READY, TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN
# Seconds that the scheduler may need to use freed resources.
_SCHEDULING_TIMEOUT = 1.0


def settle(service: Service, slot: Slot, clean: Task, world: World) -> list[Group]:
    """Make the up-to-date task `clean` take over its slot, and shut down the slot's other tasks."""
    others = [task for task in slot.live if task is not clean]
    why = f"replaced by {short(clean.id)}, which is up to date"
    group = standby.hand_over(service, clean, others, world, why, UPDATE)
    return [group] if group.update else []


def withdraw(service: Service, slot: Slot, world: World, why: str = "its update has failed") -> list[Group]:
    """Shut down the update's new tasks that are still waiting next to an old task."""
    waiting = [
        task
        for task in slot.live
        if not task.moves and (task.standby or (is_unschedulable(task) and not is_outdated(service, task, None)))
    ]
    if len(waiting) == len(slot.live):
        return []
    return drop(service, waiting, _SHUTDOWN, world, why, UPDATE)


def may_free_resources(service: Service, world: World, decision: Decision) -> bool:
    """Whether replaced tasks may still free resources: one is stopping, or has only just stopped."""
    old = [
        task
        for task in world.tables.tasks.by("service", service.id)
        if task.desired_state > TaskState.TASK_STATE_COMPLETE and task.spec_version != service.spec_version
    ]
    if not all(is_gone(task, world.node(task.node_id)) for task in old):
        return True
    return not decision.has_passed(max(map(stopped_at, old), default=0.0) + _SCHEDULING_TIMEOUT, world)


def fall_back_to_stop_first(service: Service, slot: Slot, clean: Task, world: World) -> list[Group]:
    """Fall back to stop-first, because the new task fits only on the old task's node once that task has stopped."""
    old = next((task for task in slot.live if task.id == clean.room_after), None)
    if old is None:
        return []
    node = world.node(old.node_id)
    name = node.description.hostname if node is not None else old.node_id
    why = f"stops first, as only {name} can take {short(clean.id)}, and not beside it: {clean.status.error}"
    first = f"stops {short(old.id)} first: only {name} can run the new task, and not beside the old one"
    waiting = with_desired_state(clean, clean.desired_state, world.now, first, UPDATE)
    waiting.on_trial = False
    waiting.released_at.CopyFrom(timestamp(world.now))
    return [Group(service.id, update=[with_desired_state(old, _SHUTDOWN, world.now, why, UPDATE), waiting])]


def replace(service: Service, slot: Slot, plan: Plan, world: World) -> Group:
    """Create an up-to-date task in the slot. Shut down the old tasks, except one that serves until the handover."""
    old = max(slot.live, key=lambda task: (task.status.state if not is_terminal(task) else -1, not task.on_trial))
    node_id = old.node_id if isinstance(slot.key, str) else ""
    order = "start-first" if plan.start_first else "stop-first"
    versions = f"spec version {old.spec_version.index} → {service.spec_version.index}"
    why = f"replaces {short(old.id)}: {versions}, {order}"
    new = new_slot_task(service, slot.key, world, _RUNNING if plan.start_first else _READY, node_id, why, UPDATE)
    link_replacement(new, old)
    new.replaces_running &= _is_still_expected_to_run(service, old, world)
    # Keep the old task during the replacement only if it is running or about to run.
    restarts = old.desired_state == _READY and not old.standby and not is_terminal(old)
    worth_keeping = (old.desired_state == _RUNNING or restarts) and old.status.state >= TaskState.TASK_STATE_ASSIGNED
    new.on_trial = plan.start_first and classify(old) is Phase.READY
    new.standby = not plan.start_first and worth_keeping and standby.is_known_to_all(world)
    kept = old if new.standby or (plan.start_first and worth_keeping) else None
    group = Group(service.id, create=[new])
    group.update += [
        with_desired_state(task, _SHUTDOWN, world.now, f"replaced by {short(new.id)}: {versions}", UPDATE)
        for task in slot.live
        if task.desired_state < _SHUTDOWN and task is not kept
    ]
    return group


def _is_still_expected_to_run(service: Service, old: Task, world: World) -> bool:
    """Whether the task that replaces `old` is expected to keep running, rather than run to completion.

    The replacement does not always inherit this expectation from `old`. Otherwise one hung run of a one-shot program
    would mark the program as long-running, and every later version would fail its update by exiting.
    """

    def keeps_running(task: Task) -> bool:
        # A program that keeps exiting with status 0 may just be in one of its short runs.
        repeats = task.restarts.after_success and task.restarts.short_runs
        return serves(task) and not (repeats and world.now - ran_since(task) < STABLE_AFTER)

    if keeps_running(old) or not (is_terminal(old) or old.restarts.attempts):
        return True
    return any(map(keeps_running, world.tables.tasks.by("service", service.id)))
