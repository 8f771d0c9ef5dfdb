"""Leases of writers: which task may run, and when one has certainly stopped. Pure; times are monotonic seconds.

Tasks that write to the same leased volume never run on two nodes at once, even in a partition:

* A node starts such a task only with a lease, and kills it `lease` seconds after it sent the last request that was
  granted (worker/volumes/leases.py).
* No task is granted a lease while a task on another node holds one for the same volume, or the volume's home is
  another node. A task holds its lease until it has ended.
* The leader marks a task as ended `lease` plus a margin after its last grant, and never renews its lease after that
  decision. A new leader counts from the start of its leadership, because no earlier leader can have granted a lease
  since.
* While no leader answers, a majority of the managers extends the leases that still last (extensions.py).

Clocks are never compared; they only have to run at about the same speed.
"""

import copy
from collections.abc import Iterable

from flota.manager.clocks.clock import timestamp
from flota.manager.reports.availability import is_restarting
from flota.manager.store import ReadTables, Transaction
from flota.manager.store.schema import leased_volumes
from flota.specs.task_states import is_terminal
from flota.specs.volumes.copies import lease_of, margin
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeState, TaskState


def is_free_for(task: Task, tables: ReadTables) -> bool:
    """Whether the task has leased volumes, and no other node has a claim to any of them."""
    names = leased_volumes(task)
    for name in names:
        if any(other.holds_lease and other.node_id != task.node_id for other in tables.tasks.by("lease", name)):
            return False
        homes = tables.volume_homes.by("name", name)
        if homes and all(home.node_id != task.node_id for home in homes):
            return False
    return bool(names)


def is_renewable(task: Task, tables: ReadTables) -> bool:
    """Whether the task holds a lease, and may keep it."""
    return task.holds_lease and is_free_for(task, tables)


def expiry_time(task: Task) -> float:
    """Return the seconds after its last renewal or extension at which the task has certainly stopped."""
    lease = lease_of(task.spec.container.mounts)
    return lease + margin(lease)


def acquire(tx: Transaction, task_id: str) -> None:
    """Record that the task holds its lease, if the task is allowed to take it."""
    task = tx.tasks.get(task_id)
    if task is None or task.holds_lease or task.desired_state > TaskState.TASK_STATE_COMPLETE:
        return
    if is_free_for(task, tx):
        holder = copy.deepcopy(task)
        holder.holds_lease = True
        tx.update(holder)


def end(tx: Transaction, task_id: str, why: str, now: float) -> None:
    """Mark a task as lost with its lease, because its node cannot report its end. `now` is wall time."""
    task = tx.tasks.get(task_id)
    if task is None or is_terminal(task):
        return
    ended = copy.deepcopy(task)
    status = ended.status
    status.state, status.message, status.error, status.lost = TaskState.TASK_STATE_FAILED, "failed", why, True
    status.causes[:] = [status.CAUSE_LEASE_EXPIRED]
    status.timestamp.CopyFrom(timestamp(now))
    status.applied_at.CopyFrom(timestamp(now))
    tx.update(ended)


class Grants:
    """One leader's in-memory state of the leases."""

    def __init__(self, withdrawn: set[str]) -> None:
        """`withdrawn` must outlive this object, since the write that ends a withdrawn task may still be in flight."""
        self._withdrawn = withdrawn
        self._granted_at: dict[str, float] = {}

    def grant(self, task: Task, tables: ReadTables, now: float) -> bool:
        """Renew the task's lease if allowed. `tables` must include everything committed before the node's request."""
        if task.id in self._withdrawn or not is_renewable(task, tables):
            return False
        self._granted_at[task.id] = now
        return True

    def overdue(self, leased: Iterable[Task], tables: ReadTables, now: float) -> list[Task]:
        """Return the tasks whose leases have expired, unless a majority has extended them."""
        tasks = {task.id: task for task in leased}
        self._withdrawn.intersection_update(tasks)
        self._granted_at = {id: self._granted_at.get(id, now) for id in tasks}
        for task in tasks.values():
            if not _is_timed(task, tables):
                self._granted_at[task.id] = now
        return [task for task in tasks.values() if self._is_overdue(task, now)]

    def withdraw(self, task: Task, now: float) -> bool:
        """Never renew the lease of a task that was overdue at `now`. Return False if it was renewed since."""
        if self._is_overdue(task, now):
            self._withdrawn.add(task.id)
        return task.id in self._withdrawn

    def _is_overdue(self, task: Task, now: float) -> bool:
        return task.id in self._withdrawn or now >= self._granted_at[task.id] + expiry_time(task)


def _is_timed(task: Task, tables: ReadTables) -> bool:
    """Whether the task's lease timer is running.

    A task that has no lease yet is not timed while its node is up: it may be pulling its image, or waiting for the
    previous holder.
    """
    if task.holds_lease:
        return True
    node = tables.nodes.get(task.node_id)
    is_away = node is None or node.status.state == NodeState.NODE_STATE_DOWN or is_restarting(node)
    return is_away and task.status.state < TaskState.TASK_STATE_RUNNING
