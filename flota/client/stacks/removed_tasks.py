"""Waits until the tasks of removed services are gone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.client.reconnect import until_true
from flota.v1.control_pb2 import WatchMessage, WatchRequest
from flota.v1.store_pb2 import StoreAction
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import NodeState

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.v1.objects_pb2 import Task


async def wait_until_gone(session: Session, service_ids: list[str], stopped_is_enough: bool) -> None:
    """Return when no task of these services is left (or, if that is enough, none that has not stopped).

    Tasks on nodes that are down are not waited for: those may never come back.
    """
    await until_true(session, lambda hear: _follow(session, service_ids, stopped_is_enough, hear))


async def _follow(
    session: Session, service_ids: Iterable[str], stopped_is_enough: bool, hear: Callable[[], None]
) -> bool:
    """Follow one stream; False when it ended before the tasks did."""
    selectors = [
        WatchRequest.Selector(kind="task", service_ids=service_ids),
        WatchRequest.Selector(kind="node"),
    ]
    stream = session.control.Watch(WatchRequest(selectors=selectors, include_existing=True))
    tasks: dict[str, Task] = {}
    down: dict[str, bool] = {}
    complete = False

    def counts(task: Task) -> bool:
        return not (stopped_is_enough and is_terminal(task)) and not down.get(task.node_id, False)

    try:
        async for message in stream:
            assert isinstance(message, WatchMessage)
            hear()
            thing, removed = message.object, message.kind == StoreAction.KIND_REMOVE
            match thing.WhichOneof("kind"):
                case "task":
                    tasks.pop(thing.task.id, None) if removed else tasks.update({thing.task.id: thing.task})
                case "node":
                    down[thing.node.id] = removed or thing.node.status.state == NodeState.NODE_STATE_DOWN
            complete = complete or message.kind == StoreAction.KIND_UNSPECIFIED
            if complete and not any(map(counts, tasks.values())):
                return True
    finally:
        with suppress(asyncio.CancelledError):
            stream.cancel()
    return False
