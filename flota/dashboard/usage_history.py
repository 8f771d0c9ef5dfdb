"""Fixed-size, in-memory history of resource usage (of services, nodes and tasks), requests and replica counts.

Each metric has two series: the last ten minutes in fine steps, and the last six hours by the minute. With very many
tasks, only services and nodes have series.
"""

from __future__ import annotations

import asyncio
import operator
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import grpc

from flota.base.wall_time import wall_time
from flota.client.summaries import cpu_percent
from flota.v1.releases_pb2 import RequestCounts
from flota.v1.tasks_pb2 import RouteStats, StatsRequest, StatsResponse, TaskStats

if TYPE_CHECKING:
    from flota.client.session import Session

STEP = 5.0
NEAR, FAR = 120, 360
FAR_STEP = 60.0
# The series for the sum of all tasks.
ALL = "all"
# Above this many tasks, no per-task series are kept. The series of 2,000 tasks take about 20 MB.
_MAX_TASKS = 2000
_RETRY_SECONDS = 2.0


class Used(NamedTuple):
    """One sample: CPU in percent of one core, memory in bytes, and traffic in and out in bytes per second."""

    cpu: float = 0.0
    memory: float = 0.0
    received: float = 0.0
    sent: float = 0.0

    def plus(self, other: Used) -> Used:
        """The sum of both."""
        return Used(*(one + two for one, two in zip(self, other, strict=True)))


class Requests(NamedTuple):
    """The requests of one step: the total count, the failed count, and the sum of their latencies in seconds."""

    requests: float = 0.0
    errors: float = 0.0
    seconds: float = 0.0


def _mean(old: float, new: float) -> float:
    return (old + new) / 2


class Line:
    """A time series in a ring buffer, where new points overwrite the oldest.

    Each point is stored as its time, in steps since the epoch, followed by its values.
    """

    def __init__(self, size: int, step: float, values: int = 4, merge: Callable[[float, float], float] = _mean) -> None:
        """`merge` combines two values that fall into the same step."""
        self._size, self._step, self._width, self._merge = size, step, 1 + values, merge
        self._ring = array("d", bytes(8 * size * self._width))
        self._many = 0

    def add(self, now: float, values: Sequence[float]) -> None:
        """Add a point."""
        moment = now // self._step
        last = (self._many - 1) % self._size * self._width
        if self._many and self._ring[last] == moment:
            for place, value in enumerate(values, last + 1):
                self._ring[place] = self._merge(self._ring[place], value)
            return
        start = self._many % self._size * self._width
        self._ring[start : start + self._width] = array("d", [moment, *values])
        self._many += 1

    def points(self, now: float) -> list[tuple[float, tuple[float, ...]]]:
        """Return the points within the series' time span, with their times, oldest first."""
        first = max(0, self._many - self._size)
        found = []
        for number in range(first, self._many):
            start = number % self._size * self._width
            moment = self._ring[start] * self._step
            if moment > now - self._size * self._step:
                found.append((moment, tuple(self._ring[start + 1 : start + self._width])))
        return found

    def export(self) -> bytes:
        """All points, oldest first."""
        end = self._many % self._size * self._width
        return (self._ring[:end] if self._many < self._size else self._ring[end:] + self._ring[:end]).tobytes()

    def restore(self, data: bytes) -> None:
        """Load the output of `export`. Raises ValueError."""
        numbers = array("d", data)
        if len(numbers) % self._width or len(numbers) > len(self._ring):
            raise ValueError("a series has another shape")
        self._ring[: len(numbers)], self._many = numbers, len(numbers) // self._width


def _new_lines(key: str) -> tuple[Line, Line]:
    """Create the fine and the coarse series for a key: `ID` (usage), `ID replicas` or `ID requests [ROUTE]`."""
    kind = key.split(" ")[1:2]
    values, merge = (3, operator.add) if kind == ["requests"] else (1, max) if kind else (4, _mean)
    return Line(NEAR, STEP, values, merge), Line(FAR, FAR_STEP, values, merge)


class Figures:
    """Collects the usage of all tasks (in `run`) and stores it by task, service and node id."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lines: dict[str, tuple[Line, Line]] = {}
        self._before: dict[str, TaskStats] = {}
        # The latest sample of each node: its tasks and their usage.
        self._newest: dict[str, dict[str, Used]] = {}
        # The latest counters of each node's reverse proxy: the proxy's process id, and its stats by (service, route).
        self._proxies: dict[str, tuple[int, dict[tuple[str, str], RouteStats]]] = {}
        self._summed = 0.0
        self.since = wall_time()

    def points(self, key: str, far: bool) -> list[tuple[float, Used]]:
        """The series of a task, service or node."""
        return [(at, Used(*values)) for at, values in self._points(key, far)]

    def requests(self, service_id: str, far: bool) -> list[tuple[float, Requests]]:
        """The series of all routes of a service."""
        return [(at, Requests(*values)) for at, values in self._points(f"{service_id} requests", far)]

    def lately(self, service_id: str, route: str) -> RequestCounts:
        """Return a route's request totals for the last ten minutes."""
        steps = [values for _, values in self._points(f"{service_id} requests {route}", far=False)]
        total = Requests(*map(sum, zip(*steps, strict=True)))
        return RequestCounts(requests=int(total.requests), errors=int(total.errors), seconds=total.seconds)

    def replicas(self, service_id: str, far: bool) -> list[tuple[float, float]]:
        """The series of a service's running tasks."""
        return [(at, values[0]) for at, values in self._points(f"{service_id} replicas", far)]

    def _points(self, key: str, far: bool) -> list[tuple[float, tuple[float, ...]]]:
        lines = self._lines.get(key)
        return lines[far].points(wall_time()) if lines is not None else []

    def now(self, keys: Iterable[str]) -> Used:
        """Return the summed current usage of the tasks with these ids."""
        wanted, total = set(keys), Used()
        for tasks in self._newest.values():
            for task_id in tasks.keys() & wanted:
                total = total.plus(tasks[task_id])
        return total

    async def run(self, service_of: Callable[[str], str]) -> None:
        """Collect samples until cancelled. `service_of` returns the id of a task's service."""
        while True:
            request = StatsRequest(stream=True, routes=True)
            request.interval.FromMilliseconds(int(STEP * 1000))
            try:
                async for answer in self._session.tasks.Stats(request):
                    self.take(answer.node_id, answer.tasks, service_of, wall_time())
                    self.take_requests(answer, wall_time())
            except grpc.aio.AioRpcError:
                self._newest.clear()
                self._proxies.clear()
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
        if sum(map(len, self._newest.values())) <= _MAX_TASKS:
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

    def take_requests(self, answer: StatsResponse, now: float) -> None:
        """Store the requests that a node's reverse proxy served since its last sample.

        A node's first sample only sets the baseline.
        """
        if not answer.door_process:
            return
        counters = {(one.service_id, one.route): one for one in answer.routes}
        process, before = self._proxies.get(answer.node_id, (answer.door_process, counters))
        self._proxies[answer.node_id] = answer.door_process, counters
        for key, new in counters.items():
            old = before.get(key, RouteStats()) if process == answer.door_process else RouteStats()
            if (more := new.requests - old.requests) > 0:
                step = Requests(more, min(more, max(0, new.errors - old.errors)), more * new.latency_seconds)
                self._add(f"{new.service_id} requests", now, step)
                self._add(f"{new.service_id} requests {new.route}", now, step)

    def take_replicas(self, service_id: str, running: int, has_routes: bool, now: float) -> None:
        """Store the number of running tasks. Also record zero requests, so that an idle step is not drawn as a gap."""
        self._add(f"{service_id} replicas", now, [running])
        if has_routes:
            self._add(f"{service_id} requests", now, Requests())

    def forget(self, alive: set[str]) -> None:
        """Drop the series of removed objects."""
        for key in [key for key in self._lines if key != ALL and key.partition(" ")[0] not in alive]:
            del self._lines[key]

    def export(self) -> dict[str, list[bytes]]:
        """All series, for usage_file.py."""
        return {key: [line.export() for line in lines] for key, lines in self._lines.items()}

    def restore(self, series: Mapping[str, Sequence[bytes]]) -> None:
        """Load the output of `export`, either completely or not at all. Raises ValueError."""
        restored = {key: _new_lines(key) for key in series}
        for key, lines in restored.items():
            for line, data in zip(lines, series[key], strict=True):
                line.restore(data)
        self._lines = restored

    def _add(self, key: str, now: float, values: Sequence[float]) -> None:
        if key not in self._lines:
            self._lines[key] = _new_lines(key)
        for line in self._lines[key]:
            line.add(now, values)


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
