"""Derived fields that the managers set on a task when they store its new status. Pure."""

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def note_start(stored: Task, changed: Task) -> None:
    """Record in `changed` when the task started to run, since the next status overwrites this one's times."""
    if changed.HasField("running_since"):
        return
    # Check the stored status first, because an older release may have recorded the start.
    for status in (stored.status, changed.status):
        is_dated = status.container.HasField("running_at")
        if is_dated or status.state == TaskState.TASK_STATE_RUNNING:
            changed.running_since.CopyFrom(status.applied_at)
            changed.running_since_on_node.CopyFrom(status.container.running_at if is_dated else status.timestamp)
            return
