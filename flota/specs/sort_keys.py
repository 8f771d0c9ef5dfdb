"""Sort keys for the age of stored objects. They use the Raft index, because a clock may be corrected at any time.

Objects created before release 0.3.0 have no index. They sort before all others, and among themselves by time.
"""

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Meta


def creation_order(meta: Meta) -> tuple[int, int]:
    """Smaller for an object that was created earlier."""
    return meta.created_index, meta.created_at.ToNanoseconds()


def slot_order(task: Task) -> tuple[int, int]:
    """Like `creation_order`, but a task that was resumed counts as created at that moment."""
    if task.HasField("resumed_at"):
        return task.resumed_index, task.resumed_at.ToNanoseconds()
    return creation_order(task.meta)
