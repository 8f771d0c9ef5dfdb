"""Records the orchestrator's decisions in tasks and services, for `service explain` and `service ps`.

A record takes a few dozen bytes and is added to a write that happens anyway. Records are informational, with one
exception: a task that was stopped with its service (`service_tasks.STOP`) does not occupy its slot when the service
starts again.
"""

from flota.manager.clocks.clock import timestamp
from flota.v1.objects_pb2 import Service, Task

# The number of records kept per task and per service. The oldest are dropped.
KEPT_PER_TASK = 12
KEPT_PER_SERVICE = 20

ORCHESTRATOR, RESTART, UPDATE, MOVE, ENFORCER = "orchestrator", "restart", "update", "move", "enforcer"
_MAX_LENGTH = 300


def note(obj: Task | Service, by: str, text: str, now: float) -> None:
    """Add a record to a task or service that is being changed. `now` is wall time in seconds."""
    kept = KEPT_PER_TASK if isinstance(obj, Task) else KEPT_PER_SERVICE
    obj.decisions.add(at=timestamp(now), by=by, text=text[:_MAX_LENGTH])
    if len(obj.decisions) > kept:
        del obj.decisions[0]


def short(id: str) -> str:
    """Shorten an id for display."""
    return id[:12]
