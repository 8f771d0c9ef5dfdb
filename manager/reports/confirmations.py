"""Confirmations from a node that a task is still running. Pure.

A stored RUNNING state only means that no exit has been reported, and a busy node reports late. Before the leader relies
on a task having run until some time, it therefore requests a confirmation from the node after that time. The request
and the confirmation are stored in the task, and the dispatcher delivers both.
"""

import copy

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.store import ReadTables
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState

# Tolerance in seconds for the rounding of stored timestamps.
_ROUNDING = 0.001


def is_confirmed(task: Task, until: float, tables: ReadTables) -> bool:
    """Whether the node saw the task running at `until` or later. True if the node was removed."""
    return tables.nodes.get(task.node_id) is None or seconds(task.confirmed_until) + _ROUNDING >= until


def is_asked(task: Task) -> bool:
    """Whether the task is running and has a confirmation request that its node has not answered."""
    is_wanted = task.desired_state <= TaskState.TASK_STATE_COMPLETE
    return task.HasField("confirmation_asked_at") and is_wanted and task.status.state == TaskState.TASK_STATE_RUNNING


def asked(task: Task, now: float) -> Task:
    """Return a copy of the task with a confirmation request.

    Do not call this while a request is pending: the answer to the old request would confirm the new time.
    """
    changed = copy.deepcopy(task)
    changed.confirmation_asked_at.CopyFrom(timestamp(now))
    return changed


def note_answer(changed: Task) -> None:
    """Record in `changed`, a copy, that the node has confirmed the task."""
    changed.confirmed_until.CopyFrom(changed.confirmation_asked_at)
    changed.ClearField("confirmation_asked_at")
