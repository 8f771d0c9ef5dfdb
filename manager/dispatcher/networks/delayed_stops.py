"""Stores that connection draining still delays a task's stop.

The timeouts of a stopping task count from its last update in the store, and last at least STOP_TIMEOUT. The leader
therefore keeps updating a task that it holds, and holds no task whose last update is nearly that old. The orchestrator
thus never presumes that a held task has stopped, and a new leader continues the wait.
"""

import asyncio
import copy

from flota.base.deadlines import TOLERATED_PAUSE
from flota.manager.clocks.clock import Clock, seconds
from flota.manager.dispatcher.networks.connection_draining import ConnectionDraining
from flota.manager.operations.changes import Group, commit
from flota.manager.operations.updates.decision_log import note
from flota.manager.orchestrator.supervision.restart import STOP_TIMEOUT
from flota.manager.store import Store
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import Phase, classify
from flota.v1.objects_pb2 import Node, Task

# The minimum seconds between two updates of a task.
_INTERVAL = 10.0
_AUTHOR = "dispatcher"


def may_delay(task: Task, now: float) -> bool:
    """Whether the task can still be told to stop before its timeouts pass. `now` is wall time."""
    return now < seconds(task.meta.updated_at) + STOP_TIMEOUT - TOLERATED_PAUSE


async def record(store: Store, clock: Clock, draining: ConnectionDraining) -> None:
    """Keep updating the held tasks, until cancelled. The next iteration repeats a failed write."""
    while True:
        await asyncio.sleep(_INTERVAL)
        groups = []
        for task_id, node_id in draining.awaited_nodes().items():
            task, node = store.tasks.get(task_id), store.nodes.get(node_id)
            if task is not None and node is not None and _is_due(task, clock.now()):
                groups.append(Group(task_id, update=[_waiting_for(node, task, clock.now())]))
        await commit(store, groups)


def _is_due(task: Task, now: float) -> bool:
    return classify(task) is Phase.STOPPING and now >= seconds(task.meta.updated_at) + _INTERVAL


def _waiting_for(node: Node, task: Task, now: float) -> Task:
    waiting = copy.deepcopy(task)
    if waiting.decisions and waiting.decisions[-1].by == _AUTHOR:
        del waiting.decisions[-1]
    note(waiting, _AUTHOR, f"stop delayed until {node_name(node)} sends it no more requests", now)
    return waiting
