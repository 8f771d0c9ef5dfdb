"""Resource usage of tasks, as in `docker stats`. Rates are computed from each node's last two samples.

100 % CPU is one fully used core.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from flota.cli.output.screen import echo, order
from flota.cli.output.sizes import listed_size
from flota.cli.output.tables import Column, print_rows
from flota.client.formatting import natural, short_id
from flota.client.summaries import cpu_percent
from flota.specs.syntax.units import format_size
from flota.v1.tasks_pb2 import StatsRequest, StatsResponse, TaskStats

if TYPE_CHECKING:
    from flota.cli.session import Session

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


async def _hostnames(session: Session) -> dict[str, str]:
    """Return the hostnames by node ID. Empty on a worker, which shows only its own tasks."""
    import grpc

    from flota.cli.output.tasks import hostnames
    from flota.v1.control_pb2 import ListNodesRequest

    try:
        return hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    except grpc.aio.AioRpcError:
        return {}


async def once(session: Session, tasks: Sequence[str], board: Board) -> None:
    """Print once, from two samples a second apart."""
    board.name_nodes(await _hostnames(session))
    for number in range(2):
        if number:
            await asyncio.sleep(_INTERVAL)
        async for answer in session.tasks.Stats(StatsRequest(tasks=tasks)):
            board.take(answer)
    board.show()


async def watch(session: Session, tasks: Sequence[str], board: Board, *, live: bool) -> None:
    """Print repeatedly, until interrupted or until none of the named tasks is left."""
    board.name_nodes(await _hostnames(session))
    request = StatsRequest(tasks=tasks, stream=True)
    request.interval.FromMilliseconds(int(_INTERVAL * 1000))
    showing = asyncio.create_task(_show(board, live))
    try:
        async for answer in session.tasks.Stats(request):
            board.take(answer)
    finally:
        showing.cancel()
        await asyncio.gather(showing, return_exceptions=True)
    board.show()


async def _show(board: Board, live: bool) -> None:
    while True:
        await asyncio.sleep(_INTERVAL)
        if live:
            order(_NEW_SCREEN)
        board.show()
        sys.stdout.flush()
