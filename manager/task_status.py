"""What the managers note in a task when they store a new status of it. Pure."""

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def note_start(stored: Task, changed: Task) -> None:
    """Keep in `changed` since when the task runs: the next status overwrites the times of this one."""
    if changed.HasField("running_since"):
        return
    # The stored one first: an older release may have seen it start.
    for status in (stored.status, changed.status):
        is_dated = status.container.HasField("running_at")
        if is_dated or status.state == TaskState.TASK_STATE_RUNNING:
            changed.running_since.CopyFrom(status.applied_at)
            changed.running_since_on_node.CopyFrom(status.container.running_at if is_dated else status.timestamp)
            return
