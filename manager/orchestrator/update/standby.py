"""Standby tasks: in stop-first order, the old task keeps running until its replacement is certain to get a node. Pure.

The replacement is created first, with desired state READY and on standby. The old task is shut down once the
replacement has a node and its images, or once the scheduler reports that it fits on the old task's node
(`Task.room_after`). The restart rules then start the replacement after the old task has stopped. Both updates and moves
work this way.
"""

from collections.abc import Iterable

from flota.manager.changes import Group
from flota.manager.clock import timestamp
from flota.manager.orchestrator.slots import World
from flota.manager.orchestrator.tasks import with_desired_state
from flota.manager.store import ReadTables
from flota.specs.services.task_images import images_of
from flota.v1 import features
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState

_PREPARED = (TaskState.TASK_STATE_READY, TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_RUNNING)


def is_known_to_all(world: World) -> bool:
    """Whether all managers support standby tasks. An older leader would start one alongside the old task."""
    return is_known_in(world.tables)


def is_known_in(tables: ReadTables) -> bool:
    """Whether all managers support standby tasks, for callers without a `World`."""
    return all(features.supports(cluster, features.STANDBY_TASKS) for cluster in tables.clusters)


def has_place(task: Task) -> bool:
    """Whether the task has a node, or gets one when the task that it replaces has stopped."""
    return task.status.state >= TaskState.TASK_STATE_ASSIGNED or bool(task.room_after)


def is_prepared(task: Task) -> bool:
    """Whether the task has its images and its container, and has not ended."""
    return task.status.state in _PREPARED


def awaits_images(new: Task, others: Iterable[Task]) -> bool:
    """Whether `new` is still preparing, and needs an image that no task in `others` uses on the same node."""
    if new.status.state < TaskState.TASK_STATE_ASSIGNED or is_prepared(new):
        return False
    there = {image for old in others if old.node_id == new.node_id for image in images_of(old.spec)}
    return not there.issuperset(images_of(new.spec))


def tries_volumes(new: Task, others: Iterable[Task]) -> bool:
    """Whether `new` is still testing that a volume can be mounted with changed driver options."""
    if new.status.state < TaskState.TASK_STATE_ASSIGNED or new.status.state in _PREPARED:
        return False
    drivers = {mount.source: mount.volume_driver for mount in new.spec.container.mounts if mount.volume_driver.options}
    return any(
        drivers.get(mount.source, mount.volume_driver) != mount.volume_driver
        for old in others
        for mount in old.spec.container.mounts
    )


def hand_over(service: Service, new: Task, others: Iterable[Task], world: World, why: str, by: str) -> Group:
    """Shut down `others` and let `new` take over, in one transaction so that traffic switches atomically."""
    released = with_desired_state(new, new.desired_state, world.now)
    if new.standby:
        released.released_at.CopyFrom(timestamp(world.now))
    released.standby = released.on_trial = False
    group = Group(service.id, update=[released] if released != new else [])
    group.update += [
        with_desired_state(task, TaskState.TASK_STATE_SHUTDOWN, world.now, why, by)
        for task in others
        if task.desired_state < TaskState.TASK_STATE_SHUTDOWN
    ]
    return group
