"""Marks tasks as ORPHANED when their node will never report their termination. This frees their resources.

Tasks of a removed node are orphaned immediately, even if an earlier leader or release removed the node. Tasks of a down
node are orphaned after a day, because the node may return and report their state. A task of an unreachable node is kept
until a replacement runs, because its worker would stop an orphaned task.
"""

import copy
from collections.abc import Iterable, Iterator

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.loops.timers import Timers
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations.changes import Group, commit
from flota.manager.orchestrator.model.tasks import set_state
from flota.manager.orchestrator.supervision.lost_nodes.replacing import is_away
from flota.manager.store import Event, ReadTables, Store
from flota.specs.rollout.lifecycle import is_desired_to_run, is_down, occupies_node
from flota.specs.task_states import is_presumed_lost
from flota.v1.objects_pb2 import Node, Task
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import TaskState

ORPHAN_AFTER = 24 * 3600.0
# Seconds between checks of tasks that are kept beyond ORPHAN_AFTER.
_RECHECK_INTERVAL = 3600.0


def given_up_at(node: Node | None, tables: ReadTables) -> float | None:
    """Return the Unix time at which the node's tasks are orphaned: 0 if it was removed, None if it is not down."""
    if node is None:
        return 0.0
    status = node.status
    if not is_down(node) or not status.HasField("since"):
        return None
    return max(seconds(status.since), tables.waits_restart_at) + ORPHAN_AFTER


def orphaned(node_id: str, tables: ReadTables, now: float) -> list[Group]:
    """Return the writes that mark the node's tasks as ORPHANED, if that is due."""
    node = tables.nodes.get(node_id)
    at = given_up_at(node, tables)
    if at is None or at > now:
        return []
    why = "its node was removed from the swarm" if node is None else "its node has been down for 24 hours"
    return [
        Group(node_id, update=[_orphan(task, why, now)])
        for task in tables.tasks.by("node", node_id)
        if occupies_node(task)
        # A task with a lease may run until the lease expires. controllers/leases then terminates it.
        and not task.holds_lease
        and not (is_away(node) and _is_unreplaced(task, tables))
    ]


def _is_unreplaced(task: Task, tables: ReadTables) -> bool:
    if not is_presumed_lost(task):
        return bool(task.service_id) and is_desired_to_run(task)
    return not any(
        is_desired_to_run(other) and other.status.state >= TaskState.TASK_STATE_RUNNING
        for other in tables.tasks.by("slot", (task.service_id, task.slot or task.node_id))
    )


def _orphan(task: Task, why: str, now: float) -> Task:
    given_up = copy.deepcopy(task)
    set_state(given_up, TaskState.TASK_STATE_ORPHANED, why, now)
    return given_up


class Orphans(WatchLoop):
    """The leader loop that orphans the tasks of removed and long-down nodes."""

    name = "orphans"
    kinds = ("node",)

    def __init__(self, store: Store, clock: Clock) -> None:
        super().__init__(store, clock)
        self._dirty: set[str] = set()
        self._timers = Timers()

    def _begin(self) -> Iterator[None]:
        self._dirty = {task.node_id for task in self._store.tasks if task.node_id}
        yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            node, old = event.object, event.old
            has_new_state = isinstance(node, Node) and isinstance(old, Node) and old.status.state != node.status.state
            if has_new_state or event.kind == StoreAction.KIND_REMOVE:
                self._dirty.add(node.id)

    def _is_due(self) -> bool:
        self._dirty.update(self._timers.pop_expired(self._clock.now()))
        return bool(self._dirty)

    def _wake_at(self) -> float | None:
        return self._timers.next_at

    async def _reconcile(self) -> float:
        """Orphan the tasks that are due."""
        dirty, self._dirty = self._dirty, set()
        now = self._clock.now()
        groups: list[Group] = []
        for node_id in sorted(dirty):
            at = given_up_at(self._store.nodes.get(node_id), self._store)
            if at is not None and at > now:
                self._timers.set(node_id, at)
            elif is_away(self._store.nodes.get(node_id)) and at is not None:
                self._timers.set(node_id, now + _RECHECK_INTERVAL)
            groups += orphaned(node_id, self._store, now)
        stale, failed = await commit(self._store, groups)
        self._dirty |= stale | failed
        return RETRY_DELAY if failed else 0.0
