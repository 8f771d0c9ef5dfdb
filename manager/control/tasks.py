"""Task RPCs. Clients only read tasks. The managers' loops create, update and delete them.

Listing 100,000 tasks takes a second or two. A leader that blocks for that long misses its heartbeats and loses
leadership, so lists are built and encoded in chunks.
"""

import copy
from collections.abc import Iterable
from typing import Any

from flota.manager.control.base import ControlBase
from flota.manager.control.label_filters import matching_as_shown
from flota.manager.nodecalls.task_lookup import any_task
from flota.manager.orchestrator.confirmation_requests import unconfirmed
from flota.manager.orchestrator.supervision.lost_nodes.replacing import waiting_in_words
from flota.manager.store import Store
from flota.rpc.handler_runner import InParts
from flota.v1.control_pb2 import (
    ConfirmTasksRequest,
    ConfirmTasksResponse,
    GetTaskRequest,
    GetTaskResponse,
    ListFilters,
    ListTasksRequest,
    ListTasksResponse,
)
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeState

# Tasks per chunk: a few milliseconds of work.
_AT_ONCE = 300


class Tasks(ControlBase):
    """The calls about tasks."""

    async def GetTask(self, request: GetTaskRequest, context: Any) -> GetTaskResponse:
        """One task, by any of its names."""
        store = await self._fresh()
        return GetTaskResponse(task=shown_with_node(any_task(store, request.task_id), store))

    async def ListTasks(  # type: ignore[override]  # the stub knows no answers in parts
        self, request: ListTasksRequest, context: Any
    ) -> ListTasksResponse | InParts:
        """All tasks that fulfil the filters."""
        store = await self._fresh()
        tasks = _candidates(store, request.filters)
        if len(tasks) <= _AT_ONCE:
            return _answer(tasks, request.filters, store)
        starts = range(0, len(tasks), _AT_ONCE)
        return InParts(_answer(tasks[first : first + _AT_ONCE], request.filters, store) for first in starts)

    async def ConfirmTasks(self, request: ConfirmTasksRequest, context: Any) -> ConfirmTasksResponse:
        """Ask the tasks' nodes whether the tasks still run."""
        await self._store.catch_up()
        return ConfirmTasksResponse(unconfirmed_ids=await unconfirmed(self._store, request.task_ids, self._clock.now()))


def _answer(tasks: Iterable[Task], filters: ListFilters, store: Store) -> ListTasksResponse:
    return ListTasksResponse(tasks=(shown_with_node(task, store) for task in _select(tasks, filters)))


def shown_with_node(task: Task, store: Store) -> Task:
    """Return the task as users see it.

    If its node is unreachable, the task shows its last reported status, with an explanation in `status.error`.
    """
    node = store.nodes.get(task.node_id)
    if node is None or (node.status.state == NodeState.NODE_STATE_READY and not task.HasField("set_aside")):
        return task
    if not (words := waiting_in_words(task, store.services.get(task.service_id), node, store.cluster)):
        return task
    result = copy.deepcopy(task)
    result.status.error = words
    result.status.ClearField("causes")
    return result


def _candidates(store: Store, filters: ListFilters) -> list[Task]:
    """Return the candidate tasks for the filters, using the most selective index."""
    if filters.service_ids:
        return [task for id in dict.fromkeys(filters.service_ids) for task in store.tasks.by("service", id)]
    if filters.node_ids:
        return [task for id in dict.fromkeys(filters.node_ids) for task in store.tasks.by("node", id)]
    return list(store.tasks)


def _select(tasks: Iterable[Task], filters: ListFilters) -> list[Task]:
    if filters.node_ids:
        nodes = set(filters.node_ids)
        tasks = [task for task in tasks if task.node_id in nodes]
    if filters.desired_states:
        desired = set(filters.desired_states)
        tasks = [task for task in tasks if task.desired_state in desired]
    # Hide the network attachment tasks of standalone containers from users.
    return matching_as_shown([task for task in tasks if not task.attachment_of], filters)
