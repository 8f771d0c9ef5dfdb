"""Replaces the task of a slot. Updates, drains, reboots, evictions and rebalancing all take these steps. Pure.

The new task is created first (`begin`), and the old one runs until the new one may take over (`hand_over`).

With stop-first, the new task waits on standby. It may take over once it has a node and its images, or once the
scheduler reports that it fits on the old task's node (`Task.room_after`). The restart rules start it when the old task
has stopped. With start-first, it runs on trial, and may take over once it has started (`Decision.has_started`).
"""

from collections.abc import Collection, Iterable

from flota.manager.clocks.clock import timestamp
from flota.manager.homes.placement import image_volumes
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import MOVE, UPDATE, short
from flota.manager.orchestrator.model.decisions import Decision, Slot, World
from flota.manager.orchestrator.model.tasks import is_gone, is_shutting_down, with_desired_state, with_traffic
from flota.manager.orchestrator.supervision.restart import link_replacement
from flota.manager.orchestrator.supervision.slots import drop, new_slot_task
from flota.specs.rollout.lifecycle import (
    is_desired_to_run,
    is_started_and_wanted,
    is_unschedulable,
    may_get_traffic,
    was_assigned,
)
from flota.specs.rollout.monitoring import ran_since, stopped_at
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import is_outdated
from flota.specs.services.task_images import images_of
from flota.specs.task_states import is_terminal
from flota.specs.volumes import kept_paths
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState

_READY, _RUNNING, _SHUTDOWN = TaskState.TASK_STATE_READY, TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN
# Seconds that the scheduler may need to use freed resources.
_SCHEDULING_TIMEOUT = 1.0


def begin(new: Task, old: Task, live: Iterable[Task], world: World, why: str, *, start_first: bool) -> Group:
    """Create `new` in place of `old`. Shut down the slot's `live` tasks, except one that runs until the handover."""
    link_replacement(new, old)
    is_restarting = old.desired_state == _READY and not old.standby and not is_terminal(old)
    is_kept = (old.desired_state == _RUNNING or is_restarting) and was_assigned(old)
    new.on_trial = start_first and (new.moves or may_get_traffic(old))
    if start_first and new.HasField("inherited_volumes"):
        new.inherited_volumes.starts_beside = True
    new.standby = is_kept and new.desired_state == _READY
    stopped = (task for task in live if task is not old or not is_kept)
    return Group(new.service_id, create=[new], update=[*_shut_down(stopped, new, world, why)])


def may_stop_first(new: Task, others: Collection[Task], world: World) -> bool:
    """Whether `new` is certain to start once `others` have stopped."""
    is_checking = _tries_volumes(new, others) or _checks_inheritance(new, others)
    return has_place(new) and not awaits_images(new, others, world) and not is_checking


def _checks_inheritance(new: Task, others: Iterable[Task]) -> bool:
    """Whether the node may still reject an update's task, as it would not take over the files in a VOLUME."""
    left = new.inherited_volumes
    is_checked = bool(left.image_id and kept_paths.inherited(left)) and new.node_id == left.node_id
    return is_checked and not is_prepared(new) and any(map(is_started_and_wanted, others))


def hand_over(new: Task, others: Iterable[Task], world: World, why: str) -> list[Group]:
    """Shut down `others` and let `new` take over, in one transaction so that traffic switches atomically."""
    released = with_traffic(new, world.now)
    if new.standby:
        released.standby = False
        released.released_at.CopyFrom(timestamp(world.now))
    writes = [released] if released != new else []
    writes += _shut_down(others, new, world, why)
    return [Group(new.service_id, update=[*writes])]


def _shut_down(tasks: Iterable[Task], new: Task, world: World, why: str) -> list[Task]:
    by = MOVE if new.moves else UPDATE
    return [with_desired_state(task, _SHUTDOWN, world.now, why, by) for task in tasks if is_desired_to_run(task)]


def has_place(task: Task) -> bool:
    """Whether the task has a node, or gets one when the task that it replaces has stopped."""
    return was_assigned(task) or bool(task.room_after)


def is_prepared(task: Task) -> bool:
    """Whether the task has its images and its container, and has not ended."""
    return _READY <= task.status.state <= _RUNNING


def awaits_images(new: Task, others: Iterable[Task], world: World) -> bool:
    """Whether a running task waits while `new` pulls an image. A machine that is shutting down cannot wait."""
    running = [old for old in others if is_started_and_wanted(old) and not is_shutting_down(world.node(old.node_id))]
    if not running or not was_assigned(new) or is_prepared(new):
        return False
    present = {image for old in running if old.node_id == new.node_id for image in images_of(old.spec)}
    return not present.issuperset(images_of(new.spec))


def _tries_volumes(new: Task, others: Iterable[Task]) -> bool:
    """Whether `new` is still testing that a volume can be mounted with changed driver options."""
    if not was_assigned(new) or is_prepared(new):
        return False
    drivers = {mount.source: mount.volume_driver for mount in new.spec.container.mounts if mount.volume_driver.options}
    return any(
        drivers.get(mount.source, mount.volume_driver) != mount.volume_driver
        for old in others
        for mount in old.spec.container.mounts
    )


def begin_update(service: Service, slot: Slot, world: World, *, start_first: bool) -> Group:
    """Begin to replace the slot's tasks by one of the service's current version."""
    old = max(slot.live, key=lambda task: (task.status.state if not is_terminal(task) else -1, not task.on_trial))
    # Written files have one writer, so their task stops first.
    start_first &= not image_volumes.paths_at_risk(image_volumes.holder_of(service, world.tables), service.spec.task)
    versions = f"spec version {old.spec_version.index} → {service.spec_version.index}"
    why = f"replaces {short(old.id)}: {versions}, {'start-first' if start_first else 'stop-first'}"
    new = new_slot_task(service, slot.key, world, _RUNNING if start_first else _READY, why, UPDATE)
    group = begin(new, old, slot.live, world, f"replaced by {short(new.id)}: {versions}", start_first=start_first)
    new.replaces_running &= _is_still_expected_to_run(service, old, world)
    return group


def _is_still_expected_to_run(service: Service, old: Task, world: World) -> bool:
    """Whether the task that replaces `old` is expected to keep running, rather than run to completion.

    The replacement does not always inherit this expectation from `old`. Otherwise one hung run of a one-shot program
    would mark the program as long-running, and every later version would fail its update by exiting.
    """

    def keeps_running(task: Task) -> bool:
        # A program that keeps exiting with status 0 may just be in one of its short runs.
        repeats = task.restarts.after_success and task.restarts.short_runs
        return is_started_and_wanted(task) and not (repeats and world.now - ran_since(task) < STABLE_AFTER)

    if keeps_running(old) or not (is_terminal(old) or old.restarts.attempts):
        return True
    return any(map(keeps_running, world.tables.tasks.by("service", service.id)))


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
        if not is_desired_to_run(task) and task.spec_version != service.spec_version
    ]
    if not all(is_gone(task, world.node(task.node_id)) for task in old):
        return True
    return not decision.has_passed(max(map(stopped_at, old), default=0.0) + _SCHEDULING_TIMEOUT, world)


def fall_back_to_stop_first(service: Service, slot: Slot, clean: Task, world: World) -> list[Group]:
    """Fall back to stop-first, because the new task fits only on the old task's node once that task has stopped."""
    old = next((task for task in slot.live if task.id == clean.room_after), None)
    if old is None:
        return []
    name = world.node_name(old.node_id)
    why = f"stops first, as only {name} can take {short(clean.id)}, and not beside it: {clean.status.error}"
    first = f"stops {short(old.id)} first: only {name} can run the new task, and not beside the old one"
    waiting = with_desired_state(clean, clean.desired_state, world.now, first, UPDATE)
    waiting.on_trial = False
    waiting.released_at.CopyFrom(timestamp(world.now))
    return [Group(service.id, update=[with_desired_state(old, _SHUTDOWN, world.now, why, UPDATE), waiting])]
