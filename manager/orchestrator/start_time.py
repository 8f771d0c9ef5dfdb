"""Decides when a new task counts as started. Only a started task may replace another.

A program that is about to fail also runs briefly. A new task therefore counts as started once it is healthy or, without
a health check, once it has run for the update's monitor time. Swarm accepts any running task.
"""

from flota.manager.clock import seconds
from flota.manager.orchestrator.restart import stopped_at
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def ran_since(task: Task) -> float:
    """Return the Unix time at which the managers learned that the task was running, or else that it had terminated."""
    return seconds(task.running_since) if task.HasField("running_since") else stopped_at(task)


def started_at(task: Task, monitor: float) -> float | None:
    """Return the Unix time, possibly in the future, at which the task counts as started. None if it is not running."""
    if task.status.state != TaskState.TASK_STATE_RUNNING or task.status.unready:
        return None
    since = ran_since(task)
    return since if task.status.container.healthy else since + monitor
