"""Resource usage of tasks, as in `docker stats`. Rates are computed from each node's last two samples.

100 % CPU is one fully used core.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

lazy import grpc

from flota.cli.streams.following import while_read
from flota.client.errors import status_of
from flota.client.reconnect import fail_over, is_manager_lost
from flota.client.text.formatting import natural, short_id
from flota.client.text.summaries import cpu_percent
from flota.rpc.resuming import resumed
from flota.specs.syntax.units import format_size
from flota.terminal.output.screen import echo, order
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
from flota.v1.tasks_pb2 import StatsRequest, StatsResponse, TaskStats
from flota.v1.types_pb2 import NodeState
lazy from flota.terminal.output.tasks import hostnames
lazy from flota.terminal.session import Session
lazy from flota.v1.control_pb2 import ListNodesRequest

_COLUMNS = (
    Column("ID", "TASK ID"),
    Column("Name", "NAME"),
    Column("Node", "NODE"),
    Column("CPUPerc", "CPU %"),
    Column("MemUsage", "MEM USAGE / LIMIT"),
    Column("MemPerc", "MEM %"),
    Column("NetIO", "NET I/O"),
    Column("BlockIO", "BLOCK I/O"),
    Column("PIDs", "PIDS"),
)
_INTERVAL = 1.0
# The statuses with which the leader refuses a task that does not run.
_NOT_RUNNING = ("NOT_FOUND", "FAILED_PRECONDITION")
_NEW_SCREEN = "\x1b[H\x1b[J"


class Board:
    """Stores the latest sample of each node's tasks, and prints them as a table."""

    def __init__(self, form: str | None = None, no_trunc: bool = False) -> None:
        self._form = form
        self._no_trunc = no_trunc
        self._nodes: dict[str, dict[str, TaskStats]] = {}
        self._before: dict[str, TaskStats] = {}
        self._names: dict[str, str] = {}
        self._warned: set[str] = set()

    def take(self, answer: StatsResponse) -> None:
        """Store a node's sample. Tasks that are missing from it no longer run on that node."""
        for warning in answer.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                echo(f"Warning: {warning}", err=True)
        self._before |= self._nodes.get(answer.node_id, {})
        self._nodes[answer.node_id] = {one.task_id: one for one in answer.tasks}

    def clear(self) -> None:
        """Remove all rows, because their samples are out of date."""
        for node_id in list(self._nodes):
            self.take(StatsResponse(node_id=node_id))

    def name_nodes(self, names: dict[str, str]) -> None:
        """Set the hostnames, by node ID."""
        self._names = names

    def rows(self) -> list[dict[str, Any]]:
        """One row for each task, sorted by name."""
        figures = [one for tasks in self._nodes.values() for one in tasks.values()]
        return [self._row(one) for one in sorted(figures, key=lambda one: natural(one.name))]

    def show(self) -> None:
        """Print the rows."""
        print_rows(_COLUMNS, self.rows(), self._form)

    def _row(self, stats: TaskStats) -> dict[str, Any]:
        memory = stats.memory
        share = 100 * memory.used / memory.limit if memory.limit else 0.0
        received = sum(one.received_bytes for one in stats.networks)
        sent = sum(one.sent_bytes for one in stats.networks)
        read, written = sum(one.read_bytes for one in stats.blocks), sum(one.written_bytes for one in stats.blocks)
        name, _, task_id = stats.name.rpartition(".")
        return {
            "ID": short_id(stats.task_id, self._no_trunc),
            "Name": name if task_id == stats.task_id else stats.name,
            "Node": self._names.get(stats.node_id, stats.node_id),
            "CPUPerc": f"{cpu_percent(self._before.get(stats.task_id), stats):.2f}%",
            "MemUsage": f"{format_size(memory.used)} / {format_size(memory.limit)}",
            "MemPerc": f"{share:.2f}%",
            "NetIO": f"{listed_size(received)} / {listed_size(sent)}",
            "BlockIO": f"{listed_size(read)} / {listed_size(written)}",
            "PIDs": stats.pids,
        }


async def _read_nodes(session: Session, tasks: Sequence[str], board: Board) -> None:
    """Give the board the hostnames, and warn of nodes that are down. A worker cannot list nodes."""
    try:
        nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    except grpc.aio.AioRpcError:
        return
    names = hostnames(nodes)
    board.name_nodes(names)
    for node in nodes:
        # The leader warns only of the nodes that it asks.
        if not tasks and node.status.state == NodeState.NODE_STATE_DOWN:
            warning = f"statistics are missing: node {names[node.id]} is down"
            board.take(StatsResponse(node_id=node.id, warnings=[warning]))


async def once(session: Session, tasks: Sequence[str], board: Board) -> None:
    """Print once, from two samples a second apart."""
    await _read_nodes(session, tasks, board)
    for number in range(2):
        if number:
            await asyncio.sleep(_INTERVAL)
        async for answer in resumed(
            lambda: session.tasks.Stats(StatsRequest(tasks=tasks)), partial(fail_over, session), retry_first=number > 0
        ):
            board.take(answer)
    board.show()


async def _is_running(session: Session, task: str) -> bool:
    try:
        async for _ in session.tasks.Stats(StatsRequest(tasks=[task])):
            pass
    except grpc.aio.AioRpcError as error:
        if status_of(error) not in _NOT_RUNNING or is_manager_lost(session, error):
            raise
        return False
    return True


async def watch(session: Session, tasks: Sequence[str], board: Board, *, live: bool) -> None:
    """Print repeatedly, until interrupted or until none of the named tasks is left. Survives a change of leader."""
    was_lost = False

    def may_resume(error: BaseException) -> bool:
        nonlocal was_lost
        was_lost = True
        board.clear()
        return fail_over(session, error)

    async def samples() -> AsyncIterator[StatsResponse]:
        running = tasks
        if was_lost:
            await _read_nodes(session, tasks, board)
            # The leader refuses the whole request if one named task has ended meanwhile.
            running = [task for task in tasks if await _is_running(session, task)]
        if tasks and not running:
            return
        request = StatsRequest(tasks=running, stream=True)
        request.interval.FromMilliseconds(int(_INTERVAL * 1000))
        async for answer in session.tasks.Stats(request):
            yield answer

    async def collect() -> None:
        async with aclosing(resumed(samples, may_resume)) as answers:
            async for answer in answers:
                board.take(answer)

    await _read_nodes(session, tasks, board)
    await while_read(collect(), _show(board, live))
    board.show()


async def _show(board: Board, live: bool) -> None:
    while True:
        await asyncio.sleep(_INTERVAL)
        if live:
            order(_NEW_SCREEN)
        board.show()
        sys.stdout.flush()
