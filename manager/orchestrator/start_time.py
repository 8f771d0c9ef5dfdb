"""Since when a task runs, and from when on it counts as started: only then may it take another's place.

A program that is about to fail runs for a moment, too. So a new task counts as started once it is healthy, or, without
a health check, once it has run for the time in which an update watches for failures. (Swarm takes any task that runs.)
"""

from flota.manager.clock import seconds
from flota.manager.orchestrator.restart import stopped_at
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def ran_since(task: Task) -> float:
    """When the managers learned that a task runs; of one that never ran, that it had ended (wall seconds)."""
    return seconds(task.running_since) if task.HasField("running_since") else stopped_at(task)


def started_at(task: Task, monitor: float) -> float | None:
    """When the task counts as started (wall seconds, perhaps yet to come); None while it does not run."""
    if task.status.state != TaskState.TASK_STATE_RUNNING or task.status.unready:
        return None
    since = ran_since(task)
    return since if task.status.container.healthy else since + monitor
