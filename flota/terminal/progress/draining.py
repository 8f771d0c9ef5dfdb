"""Waits until a drained node runs no tasks. Shows the remaining tasks, and warns about services that lack replicas.

Ctrl-C stops waiting but does not cancel the drain.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Collection

import grpc

from flota.client.text.summaries import display_name
from flota.client.waiting import failure_report
from flota.client.watch import Selector, View, watch_until
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.drains import Drain, drain_of
from flota.specs.rollout.slots import Slot
from flota.specs.services.service_tasks import reason
from flota.specs.services.task_warnings import about_killed, was_killed
from flota.specs.task_states import is_wanted
from flota.terminal.failures import CommandFailed
from flota.terminal.output.repeats import echo_new
from flota.terminal.output.screen import echo
from flota.terminal.progress.shortfalls import shortfalls
from flota.terminal.session import Session
from flota.v1.control_pb2 import ListFilters, ListTasksRequest
from flota.v1.objects_pb2 import Node, Task
lazy from flota.specs.volumes.volume_moves import is_unfinished
lazy from flota.terminal.progress.moves import activity
lazy from flota.v1.volume_transfers_pb2 import ListVolumeMovesRequest

# Seconds between checks of volume moves and of the time limits below.
_POLL = 0.5
# Print why a task is still on the node once that reason has lasted _EXPLAIN_AFTER seconds.
# At most _MAX_EXPLAINED reasons are printed at a time.
_EXPLAIN_AFTER, _MAX_EXPLAINED = 1.0, 5


async def services_on(session: Session, node: Node) -> set[str]:
    """The ids of the services with replicas that have to leave the node."""
    answer = await session.control.ListTasks(ListTasksRequest(filters=ListFilters(node_ids=[node.id])))
    return {task.service_id for task in answer.tasks if task.slot and is_wanted(task)}


async def wait_until_empty(session: Session, node: Node, service_ids: Collection[str], limit: float | None) -> None:
    """Return when no task runs on the node, and no volume is leaving. `service_ids` come from `services_on`.

    Raises CommandFailed after `limit` seconds, or when replacement tasks are in a crash loop.
    """
    tasks, began = _Tasks(session, node, service_ids), time.monotonic()
    volumes: dict[str, str] = {}
    try:
        async with asyncio.timeout(limit):
            await _with_volumes(session, node, volumes, tasks.until_gone())
    except TimeoutError:
        why = [*([tasks.why()] if tasks.drain.left else ()), *volumes.values()]
        raise CommandFailed(f"not drained within {limit:g} s: {'; '.join(why)}") from None
    if count := len(tasks.drain.skipped):
        session.warn(f"node {node_name(node)} is unreachable: {_counted(count)} may still run there until it returns")
    else:
        echo(f"Node {node_name(node)} runs no tasks.")
    for killed in tasks.killed.values():
        for warning in about_killed(killed, {node.id: node}):
            session.warn(warning)

    def has_left(slot: Slot) -> bool:
        return any(node.id in (task.node_id, task.former_node_id) for task in slot.history)

    time_left = UPDATE_DEADLINE_SECONDS if limit is None else max(began + limit - time.monotonic(), _POLL)
    for warning in await shortfalls(session, service_ids, has_left, waits_if_blocked=False, limit=time_left):
        session.warn(warning)


class _Tasks:
    """Follows the tasks that are left on the node."""

    def __init__(self, session: Session, node: Node, service_ids: Collection[str]) -> None:
        self._session, self._node, self._service_ids = session, node, service_ids
        self.drain = Drain()
        # By service id: the tasks that outlasted their grace period.
        self.killed = defaultdict[str, list[Task]](list)
        # The time at which each status line first appeared.
        self._since: dict[str, float] = {}
        self._shown: set[str] = set()

    async def until_gone(self) -> bool:
        """Wait until the node has no tasks.

        Returns False if it is unreachable. Raises CommandFailed for a crash loop.
        """
        ids = [self._node.id]
        selectors = [Selector(kind="node", ids=ids), Selector(kind="task", node_ids=ids)]
        selectors += [Selector(kind="task", service_ids=sorted(self._service_ids))] if self._service_ids else []
        await watch_until(self._session, selectors, self._is_over, lambda: _POLL)
        for task, failed in self.drain.crash_loops:
            is_own = failed.slot == task.slot
            why = "its replacement tasks keep failing" if is_own else f"{display_name(failed)} failed after its move"
            text = f"task {display_name(task)} cannot move: {why}: {reason(failed)}"
            advice = ["The drain continues, and the task keeps running until it is replaced."]
            if not is_own:
                name = task.service_annotations.name
                advice.append(f"To move it all the same: flota service update --update-monitor 0 {shell_words(name)}")
            raise CommandFailed((await failure_report(self._session, text, failed.id, advice)).lines)
        return not self.drain.skipped

    def why(self) -> str:
        """Describe the remaining tasks and the reason why each is still on the node."""
        parts = sorted(f"{display_name(task)} ({why})" for task, why in self.drain.left)
        return ", ".join(parts) + (" is" if len(parts) == 1 else " are") + " still there"

    def _is_over(self, view: View) -> bool:
        before, now = len(self.drain.left), time.monotonic()
        for task in filter(None, (view.tasks.get(task.id) for task, _ in self.drain.left)):
            if was_killed(task):
                self.killed[task.service_id].append(task)
        node = view.nodes.get(self._node.id)
        self.drain = drain_of(node, view.tasks.values()) if node is not None else Drain()
        left = self.drain.left
        if left and (view.is_first or len(left) != before):
            echo(f"{_counted(len(left))} left on {node_name(self._node)}")
        lines = [f"{display_name(task)}: {why}" for task, why in left]
        self._since = {line: self._since.get(line, now) for line in lines}
        lasting = [line for line in lines if now >= self._since[line] + _EXPLAIN_AFTER][:_MAX_EXPLAINED]
        for line in lasting:
            if line not in self._shown:
                self._shown.add(line)
                echo_new(line)
        return not left or bool(self.drain.crash_loops)


def _counted(tasks: int) -> str:
    return f"{tasks} task{'s' * (tasks != 1)}"


async def _with_volumes(session: Session, node: Node, shown: dict[str, str], emptying: Awaitable[bool]) -> None:
    """Wait for `emptying` and for the node's volumes to move. `shown` holds a status line per remaining volume."""
    waiting = asyncio.ensure_future(emptying)
    try:
        while True:
            await asyncio.wait([waiting], timeout=_POLL)
            was_empty = waiting.done()
            # Volumes cannot be moved off an unreachable node.
            is_unreachable = was_empty and not waiting.result()
            lines, is_busy = await _volumes(session, node)
            for name, line in lines.items():
                if shown.get(name) != line:
                    echo(line)
            shown.clear()
            shown.update(lines)
            if is_unreachable or (was_empty and not is_busy):
                return
            await asyncio.sleep(_POLL if was_empty else 0)
    finally:
        waiting.cancel()


async def _volumes(session: Session, node: Node) -> tuple[dict[str, str], bool]:
    """Return a line for each volume that is still on the node, and whether any of these volumes can move."""
    try:
        call = session.moves.ListVolumeMoves(ListVolumeMovesRequest(leaving_node_id=node.id))
        answer = await call
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            raise
        # Without a leader, assume that moves are still running.
        return {}, True
    lines, is_busy = {}, False
    for status in answer.moves:
        names, move = ", ".join(status.volumes), status.move
        description = activity(status) if is_unfinished(move) or status.waits_for else f"cannot move: {move.error}"
        lines[names] = f"volume {names}: {description}"
        is_busy |= bool(move.target_id or status.waits_for)
    return lines, is_busy
