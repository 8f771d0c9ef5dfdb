"""Resource usage of services, nodes and tasks over the last hours, in memory of a fixed size.

Two series for each: the last ten minutes in fine steps, the last six hours by the minute. With very many tasks, only
services and nodes have series.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

import grpc

from flota.client.summaries import cpu_percent
from flota.v1.tasks_pb2 import StatsRequest, TaskStats

if TYPE_CHECKING:
    from flota.client.session import Session

STEP = 5.0
NEAR, FAR = 120, 360
FAR_STEP = 60.0
# The series for the sum of all tasks.
ALL = "all"
# With more tasks than this, they have no series of their own: those of 2,000 take about 20 MB.
_MOST_TASKS = 2000
_RETRY_SECONDS = 2.0


class Used(NamedTuple):
    """One sample: percent of a processor, bytes of memory, bytes a second in and out."""

    cpu: float = 0.0
    memory: float = 0.0
    received: float = 0.0
    sent: float = 0.0

    def plus(self, other: Used) -> Used:
        """The sum of both."""
        return Used(*(one + two for one, two in zip(self, other, strict=True)))


class Line:
    """A time series in a ring buffer: new points overwrite the oldest.

    Each begins with its time, in steps since the epoch.
    """

    _WIDTH = 5

    def __init__(self, size: int, step: float) -> None:
        self._size = size
        self._step = step
        self._ring = array("d", bytes(8 * size * self._WIDTH))
        self._many = 0

    def add(self, now: float, used: Used) -> None:
        """Add a point; several within one step are averaged."""
        moment = now // self._step
        last = (self._many - 1) % self._size * self._WIDTH
        if self._many and self._ring[last] == moment:
            for place, value in enumerate(used, last + 1):
                self._ring[place] = (self._ring[place] + value) / 2
            return
        start = self._many % self._size * self._WIDTH
        self._ring[start : start + self._WIDTH] = array("d", [moment, *used])
        self._many += 1

    def points(self, now: float) -> list[tuple[float, Used]]:
        """Oldest first, with their times; without those older than the series' time span."""
        first = max(0, self._many - self._size)
        found = []
        for number in range(first, self._many):
            start = number % self._size * self._WIDTH
            moment = self._ring[start] * self._step
            if moment > now - self._size * self._step:
                found.append((moment, Used(*self._ring[start + 1 : start + self._WIDTH])))
        return found


class Figures:
    """Follows all tasks' usage (`run`) and stores it by the ids of tasks, services and nodes."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lines: dict[str, tuple[Line, Line]] = {}
        self._before: dict[str, TaskStats] = {}
        # The latest sample of each node: its tasks and their usage.
        self._newest: dict[str, dict[str, Used]] = {}
        self._summed = 0.0
        self.since = time.time()

    def points(self, key: str, far: bool) -> list[tuple[float, Used]]:
        """The series of a task, service or node."""
        lines = self._lines.get(key)
        return lines[far].points(time.time()) if lines is not None else []

    def now(self, keys: Iterable[str]) -> Used:
        """The current usage of some tasks."""
        wanted, total = set(keys), Used()
        for tasks in self._newest.values():
            for task_id in tasks.keys() & wanted:
                total = total.plus(tasks[task_id])
        return total

    async def run(self, service_of: Callable[[str], str]) -> None:
        """Follow until cancelled. `service_of` returns the id of a task's service."""
        while True:
            request = StatsRequest(stream=True)
            request.interval.FromMilliseconds(int(STEP * 1000))
            try:
                async for answer in self._session.tasks.Stats(request):
                    self.take(answer.node_id, answer.tasks, service_of, time.time())
            except grpc.aio.AioRpcError:
                self._newest.clear()
            await asyncio.sleep(_RETRY_SECONDS)

    def take(self, node_id: str, tasks: Iterable[TaskStats], service_of: Callable[[str], str], now: float) -> None:
        """Store one node's sample."""
        used: dict[str, Used] = {}
        for stats in tasks:
            before = self._before.get(stats.task_id)
            used[stats.task_id] = rates(before, stats)
            self._before[stats.task_id] = stats
        for gone in self._newest.get(node_id, {}).keys() - used.keys():
            self._before.pop(gone, None)
        self._newest[node_id] = used
        self._add(node_id, now, _sum(used.values()))
        if sum(map(len, self._newest.values())) <= _MOST_TASKS:
            for task_id, each in used.items():
                self._add(task_id, now, each)
        if now - self._summed >= STEP or now < self._summed:
            self._summed = now
            services: defaultdict[str, Used] = defaultdict(Used)
            for on_node in self._newest.values():
                for task_id, each in on_node.items():
                    services[service_of(task_id)] = services[service_of(task_id)].plus(each)
            for service, total in services.items():
                if service:
                    self._add(service, now, total)
            self._add(ALL, now, _sum(services.values()))

    def forget(self, alive: set[str]) -> None:
        """Drop the series of removed objects."""
        for key in self._lines.keys() - alive - {ALL}:
            del self._lines[key]

    def _add(self, key: str, now: float, used: Used) -> None:
        if key not in self._lines:
            self._lines[key] = Line(NEAR, STEP), Line(FAR, FAR_STEP)
        for line in self._lines[key]:
            line.add(now, used)


def rates(before: TaskStats | None, now: TaskStats) -> Used:
    """A task's usage, computed from two samples of its counters."""
    traffic = [0.0, 0.0]
    seconds = (now.read_at.ToNanoseconds() - before.read_at.ToNanoseconds()) / 1e9 if before is not None else 0.0
    if before is not None and seconds > 0:
        for index, name in enumerate(("received_bytes", "sent_bytes")):
            new, old = (sum(getattr(each, name) for each in stats.networks) for stats in (now, before))
            traffic[index] = max(0.0, (new - old) / seconds)
    return Used(cpu_percent(before, now), float(now.memory.used), *traffic)


def _sum(many: Iterable[Used]) -> Used:
    total = Used()
    for each in many:
        total = total.plus(each)
    return total
