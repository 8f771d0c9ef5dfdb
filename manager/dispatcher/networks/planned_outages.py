"""Tracks the services that have no ready task because of a planned change. Nodes hold their new connections. No I/O.

After a crash or the loss of a node, connections are refused as usual, so that clients can fail over at once.
"""

from flota.manager.store import ReadTables
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.task_states import is_replica
from flota.v1.objects_pb2 import Task

_COMING = (Phase.PENDING, Phase.UNSCHEDULABLE, Phase.STANDBY, Phase.STARTING, Phase.ON_TRIAL)


class PlannedOutages:
    """A set of service ids. It follows events instead of the tables, so that it changes together with the peers."""

    def __init__(self, tables: ReadTables) -> None:
        self._tables = tables
        # By service id: the ids of the tasks that get traffic, and of the planned replacements that do not yet.
        self._ready: dict[str, set[str]] = {}
        self._coming: dict[str, set[str]] = {}
        self._changed: set[str] = set()

    def __contains__(self, service_id: str) -> bool:
        return service_id in self._coming and service_id not in self._ready

    def set_task(self, task: Task, *, removed: bool) -> None:
        """Record a task's new state."""
        self._set(self._coming, task, not removed and self._is_planned_replacement(task))

    def set_ready(self, task: Task, is_ready: bool) -> None:
        """Record whether a task gets traffic."""
        self._set(self._ready, task, is_ready and is_replica(task))

    def take_changed(self) -> set[str]:
        """Return the services whose outage has begun or ended since the last call."""
        changed, self._changed = self._changed, set()
        return changed

    def _is_planned_replacement(self, task: Task) -> bool:
        if not task.replaces or not is_replica(task) or classify(task) not in _COMING:
            return False
        if not task.HasField("not_before"):
            return True
        # The restart rules also replace the tasks that a drain or a volume move has stopped.
        old = self._tables.tasks.get(task.replaces)
        return old is not None and classify(old) in (Phase.STOPPING, Phase.STOPPED)

    def _set(self, index: dict[str, set[str]], task: Task, is_member: bool) -> None:
        service_id = task.service_id
        if is_member == (task.id in index.get(service_id, ())):
            return
        before = service_id in self
        index.setdefault(service_id, set()).symmetric_difference_update((task.id,))
        if not index[service_id]:
            del index[service_id]
        if before != (service_id in self):
            self._changed.add(service_id)
