"""Reports the load of measured services to the leader: their tasks' CPU use, and requests through the reverse proxy.

A node without such tasks or routes sends nothing. A failed report is not retried, because the next one supersedes it.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import grpc.aio
import structlog

from flota.base.background import cancel, lasting, until_any_set
from flota.reverse_proxy.distances import Ping
from flota.reverse_proxy.traffic import Traffic
from flota.specs.task_states import is_terminal, is_wanted
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.load_pb2 import ReportLoadRequest
from flota.v1.load_pb2_grpc import LoadStub
from flota.v1.tasks_pb2 import TaskStats

_log = structlog.get_logger("load")
# In seconds: the minimum interval between reports (the leader may ask for a longer one), and a report's timeout.
_INTERVAL, _LIMIT = 2.0, 5.0


class LoadReporter:
    """Sends load reports. Pass it the assignments, and call `run` with each session's channel."""

    def __init__(self, traffic: Traffic, usage: Callable[[Sequence[str]], Mapping[str, TaskStats]], ping: Ping) -> None:
        """`usage` reads the statistics of running containers, and blocks."""
        self._traffic, self._usage = traffic, usage
        self._measure_distances = partial(traffic.distances.run, ping)
        self._tasks: set[str] = set()
        self._is_needed = asyncio.Event()
        traffic.on_change = self._is_needed.set

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Note which of the node's tasks are measured."""
        if complete:
            self._tasks.clear()
        for change in changes:
            task = change.task
            if task.measured and is_wanted(task) and not is_terminal(task):
                self._tasks.add(task.id)
                self._is_needed.set()
            else:
                self._tasks.discard(task.id)

    async def run(self, channel: grpc.aio.Channel, retired: asyncio.Event) -> None:
        """Report to the managers behind `channel`, until cancelled or `retired`."""
        while not retired.is_set():
            self._is_needed.clear()
            if not (self._tasks or self._traffic.is_needed):
                await until_any_set(self._is_needed, retired)
            measuring = asyncio.create_task(lasting(self._measure_distances, "the distances to canaries"))
            try:
                await self._report(channel, retired)
            finally:
                await cancel(measuring)

    async def _report(self, channel: grpc.aio.Channel, retired: asyncio.Event) -> None:
        stub, clock = LoadStub(channel), asyncio.get_running_loop().time
        await self._traffic.read()
        before, since, interval = await self._cpu_times(), clock(), _INTERVAL
        had_requests = False
        while self._tasks or self._traffic.is_needed:
            await asyncio.sleep(interval)
            if retired.is_set():
                return
            requests, times, now = await self._traffic.read(), await self._cpu_times(), clock()
            report = ReportLoadRequest(seconds=now - since, requests=requests)
            for task_id in times.keys() & before.keys():
                report.cpus[task_id] = max(0, times[task_id] - before[task_id]) / 1e9 / report.seconds
            before, since = times, now
            # One empty report is sent to notify the leader that the requests have stopped.
            is_news, had_requests = bool(report.requests or report.cpus or had_requests), bool(report.requests)
            if not is_news:
                continue
            try:
                interval = max(_INTERVAL, (await stub.ReportLoad(report, timeout=_LIMIT)).interval)
            except grpc.aio.AioRpcError as error:
                _log.debug("cannot report load to the managers", reason=error.details())

    async def _cpu_times(self) -> dict[str, int]:
        """Return each measured task's total CPU time in nanoseconds."""
        stats = await asyncio.to_thread(self._usage, sorted(self._tasks)) if self._tasks else {}
        return {task_id: one.cpu.total for task_id, one in stats.items()}
