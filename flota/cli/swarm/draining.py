"""Waits until a drained node runs no tasks, and shows which are left and why.

One Watch stream of the node's tasks and the services' new ones; Ctrl-C ends the wait, never the drain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING

import click

from flota.cli.failures import CommandFailed
from flota.client.compat.calls import unless_unimplemented
from flota.specs.node_names import node_name

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.v1.objects_pb2 import Node, Task

# Seconds between checks of the moves of volumes.
_POLL = 0.5


async def wait_until_empty(session: Session, node: Node, limit: float | None) -> None:
    """Return when no task runs on the node, and no volume is leaving. Raises CommandFailed after `limit` seconds."""
    left: dict[str, Task] = {}
    volumes: dict[str, str] = {}
    try:
        async with asyncio.timeout(limit):
            await _with_volumes(session, node, volumes, _until_no_tasks(session, node, left))
    except TimeoutError:
        why = [*([await _why(session, left)] if left else ()), *volumes.values()]
        raise CommandFailed(f"not drained within {limit:g} s: {'; '.join(why)}") from None
    click.echo(f"Node {node_name(node)} runs no tasks.")


async def _with_volumes(session: Session, node: Node, shown: dict[str, str], emptying: Awaitable[None]) -> None:
    """Wait for `emptying` and for the node's volumes to move away. `shown` gets a line for each remaining volume."""
    waiting = asyncio.ensure_future(emptying)
    try:
        while True:
            await asyncio.wait([waiting], timeout=_POLL)
            was_empty = waiting.done()
            if was_empty:
                waiting.result()
            lines, is_busy = await _volumes(session, node)
            for name, line in lines.items():
                if shown.get(name) != line:
                    click.echo(line)
            shown.clear()
            shown.update(lines)
            if was_empty and not is_busy:
                return
            await asyncio.sleep(_POLL if was_empty else 0)
    finally:
        waiting.cancel()


async def _volumes(session: Session, node: Node) -> tuple[dict[str, str], bool]:
    """Return a line for each volume that is still on the node, and whether any of these volumes can move."""
    import grpc

    from flota.cli.volumes.moves import activity
    from flota.v1.volume_moves import is_unfinished
    from flota.v1.volume_transfers_pb2 import ListVolumeMovesRequest, ListVolumeMovesResponse

    try:
        call = session.moves.ListVolumeMoves(ListVolumeMovesRequest(leaving_node_id=node.id))
        answer = await unless_unimplemented(call, ListVolumeMovesResponse())
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            raise
        # Without a leader, assume that moves are still running.
        return {}, True
    lines, is_busy = {}, False
    for status in answer.moves:
        names, move = ", ".join(status.volumes), status.move
        told = activity(status) if is_unfinished(move) or status.waits_for else f"cannot move: {move.error}"
        lines[names] = f"volume {names}: {told}"
        is_busy |= bool(move.target_id or status.waits_for)
    return lines, is_busy


async def _until_no_tasks(session: Session, node: Node, left: dict[str, Task]) -> None:
    """Wait until the node runs no tasks, keeping the remaining ones in `left` and printing their number."""
    from flota.client.watch import Selector, View, watch_until
    from flota.v1.types_pb2 import TaskState

    def is_empty(view: View) -> bool:
        before = len(left)
        left.clear()
        for task in view.tasks.values():
            if TaskState.TASK_STATE_ASSIGNED <= task.status.state <= TaskState.TASK_STATE_RUNNING:
                left[task.id] = task
        if left and (view.is_first or len(left) != before):
            tasks = "task" if len(left) == 1 else "tasks"
            click.echo(f"{len(left)} {tasks} left on {node_name(node)}")
        return not left

    await watch_until(session, [Selector(kind="task", node_ids=[node.id])], is_empty)


async def _why(session: Session, left: dict[str, Task]) -> str:
    """The remaining tasks, and why their replacements are not ready."""
    from flota.client.summaries import display_name
    from flota.v1.control_pb2 import ListFilters, ListTasksRequest
    from flota.v1.types_pb2 import TaskState

    ids = {task.service_id for task in left.values()}
    answer = await session.control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=sorted(ids))))
    successors = {task.replaces: task for task in answer.tasks if task.desired_state <= TaskState.TASK_STATE_COMPLETE}
    parts = []
    for task in left.values():
        successor = successors.get(task.id)
        why = successor.status.error or successor.status.message if successor is not None else ""
        parts.append(display_name(task) + (f" ({why})" if why else ""))
    return ", ".join(sorted(parts)) + (" is" if len(parts) == 1 else " are") + " still there"
