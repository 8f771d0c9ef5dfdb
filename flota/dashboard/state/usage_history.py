"""Bounded, in-memory history of resource usage (of services, nodes and tasks), requests and ready replicas.

Each metric has two series: the last ten minutes in fine steps, and the last day by the minute. A minute has the mean of
its samples, or the lowest number of replicas. What is unknown is not recorded, and becomes a gap. With very many tasks,
only services and nodes have series.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import grpc

from flota.base.wall_time import wall_time
from flota.client.text.summaries import cpu_percent
from flota.dashboard.state.periods import COARSE_SPAN, COARSE_STEP, FINE_SPAN, STEP, Period, recent
from flota.dashboard.state.time_series import Line, Point, SavedLine, lowest, mean, total
from flota.v1.releases_pb2 import RequestCounts
from flota.v1.tasks_pb2 import RouteStats, StatsRequest, StatsResponse, TaskStats

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.dashboard.state.view_models import ServiceView

# The series for the sum of all tasks.
ALL = "all"
# Above this many tasks, no per-task series are kept. The series of 2,000 tasks take about 50 MB.
_MAX_TASKS = 2000
_RETRY_SECONDS = 2.0
# Seconds for which a node's sample counts as current.
_MAX_SAMPLE_AGE = 2.5 * STEP

_AVERAGED_REQUESTS = 512
# HAProxy rounds the average to milliseconds.
_LATENCY_RESOLUTION = 0.001


class Used(NamedTuple):
    """One sample: CPU in percent of one core, memory in bytes, and traffic in and out in bytes per second."""

    cpu: float = 0.0
    memory: float = 0.0
    received: float = 0.0
    sent: float = 0.0


class Requests(NamedTuple):
    """The requests of one fine step: the total count, the failed count, and the sum of their latencies in seconds."""

    requests: float = 0.0
    errors: float = 0.0
    seconds: float = 0.0


def new_lines(key: str) -> list[Line]:
    """Create the fine and the coarse series for a key: `ID` (usage), `ID replicas` or `ID requests [ROUTE]`."""
    fine_steps = int(FINE_SPAN / STEP)
    match key.split(" ")[1:]:
        case []:
            width, merge = len(Used()), mean
        case ["replicas"]:
            width, merge = 1, lowest
        case ["requests"]:
            width, merge = len(Requests()), mean
        case _:
            # A single route has no chart, only the totals of the last ten minutes.
            return [Line(fine_steps, STEP, len(Requests()), total)]
    return [Line(fine_steps, STEP, width, merge), Line(int(COARSE_SPAN / COARSE_STEP), COARSE_STEP, width, merge)]


class Figures:
    """Collects the usage of all tasks (in `run`) and stores it (in `record`) by task, service and node id."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lines: dict[str, list[Line]] = {}
        self._before: dict[str, TaskStats] = {}
        # The latest sample of each node: its tasks and their usage.
        self._newest: dict[str, dict[str, Used]] = {}
        # The latest counters of each node's reverse proxy: the proxy's process id, and its stats by (service, route).
        self._proxies: dict[str, tuple[int, dict[tuple[str, str], RouteStats]]] = {}
        # Whether a proxy has sent its first counters since the last call of `record`. Its requests are then unknown.
        self._has_new_baseline = False
        self._sampled_at: dict[str, float] = {}
        # The requests since the last call of `record`, by service.
        self._unrecorded: defaultdict[str, list[Requests]] = defaultdict(list)

    def points(self, key: str, period: Period) -> list[tuple[float, Used]]:
        """The series of a task, service or node."""
        return [(at, Used(*values)) for at, values in self._points(key, period)]

    def requests(self, service_id: str, period: Period) -> list[tuple[float, Requests]]:
        """The series of all routes of a service."""
        return [(at, Requests(*values)) for at, values in self._points(f"{service_id} requests", period)]

    def lately(self, service_id: str, route: str) -> RequestCounts:
        """Return a route's request totals for the last ten minutes."""
        steps = [values for _, values in self._points(f"{service_id} requests {route}", recent("", wall_time()))]
        requests, errors, seconds = _sum_of_requests(steps)
        return RequestCounts(requests=int(requests), errors=int(errors), seconds=seconds)

    def replicas(self, service_id: str, period: Period) -> list[tuple[float, float]]:
        """The series of a service's ready tasks."""
        return [(at, values[0]) for at, values in self._points(f"{service_id} replicas", period)]

    def _points(self, key: str, period: Period) -> list[Point]:
        lines = self._lines.get(key)
        return lines[period.step > STEP].points(period.since, period.until) if lines is not None else []

    def now(self, keys: Iterable[str]) -> Used:
        """Return the summed current usage of the tasks with these ids."""
        wanted = set(keys)
        return _sum(tasks[task_id] for tasks in self._newest.values() for task_id in tasks.keys() & wanted)

    async def run(self) -> None:
        """Collect samples until cancelled."""
        while True:
            request = StatsRequest(stream=True, routes=True)
            request.interval.FromMilliseconds(int(STEP * 1000))
            try:
                async for answer in self._session.tasks.Stats(request):
                    self.take(answer, wall_time())
            except grpc.aio.AioRpcError:
                self._newest.clear()
                self._proxies.clear()
            await asyncio.sleep(_RETRY_SECONDS)

    def take(self, answer: StatsResponse, now: float) -> None:
        """Keep one node's sample for the next call of `record`."""
        if answer.warnings and not answer.tasks:
            self._drop_sample(answer.node_id)
            return
        used: dict[str, Used] = {}
        for stats in answer.tasks:
            used[stats.task_id] = rates(self._before.get(stats.task_id), stats)
            self._before[stats.task_id] = stats
        self._newest[answer.node_id] = used
        self._sampled_at[answer.node_id] = now
        self._take_requests(answer, now)

    def _drop_sample(self, node_id: str) -> None:
        self._newest.pop(node_id, None)
        self._proxies.pop(node_id, None)
        self._sampled_at.pop(node_id, None)

    def _take_requests(self, answer: StatsResponse, now: float) -> None:
        """Store the requests that a node's reverse proxy served since its last sample.

        A node's first sample only sets the baseline.
        """
        if not answer.door_process:
            return
        counters = {(one.service_id, one.route): one for one in answer.routes}
        self._has_new_baseline |= answer.node_id not in self._proxies
        process, before = self._proxies.get(answer.node_id, (answer.door_process, counters))
        self._proxies[answer.node_id] = answer.door_process, counters
        for key, new in counters.items():
            old = before.get(key, RouteStats()) if process == answer.door_process else RouteStats()
            if (more := new.requests - old.requests) > 0:
                step = Requests(more, min(more, max(0, new.errors - old.errors)), more * latency_between(old, new))
                self._unrecorded[new.service_id].append(step)
                self._add(f"{new.service_id} requests {new.route}", now, step)

    def record(self, services: Iterable[ServiceView], now: float) -> None:
        """Add the current samples to the series. Call this once in each step, so that all samples weigh the same."""
        for node_id, sampled_at in list(self._sampled_at.items()):
            if abs(now - sampled_at) > _MAX_SAMPLE_AGE:
                self._drop_sample(node_id)
        if not self._newest:
            return
        tasks: dict[str, Used] = {}
        for node_id, on_node in self._newest.items():
            self._add(node_id, now, _sum(on_node.values()))
            tasks |= on_node
        self._add(ALL, now, _sum(tasks.values()))
        if len(tasks) <= _MAX_TASKS:
            for task_id, used in tasks.items():
                self._add(task_id, now, used)
        for service in services:
            # A service without tasks uses nothing, but the usage of tasks on an unreachable node is unknown.
            nodes = {cell.node for cell in service.cells if cell.node}
            if not nodes or not self._newest.keys().isdisjoint(nodes):
                self._add(service.id, now, _sum(tasks[cell.id] for cell in service.cells if cell.id in tasks))
            if service.id in self._unrecorded or (service.routes and not self._has_new_baseline):
                self._add(f"{service.id} requests", now, _sum_of_requests(self._unrecorded[service.id]))
        self._unrecorded.clear()
        self._has_new_baseline = False

    def record_replicas(self, services: Iterable[ServiceView], now: float) -> None:
        """Add the numbers of ready tasks. Call this after changes too, so that a short outage shows."""
        for service in services:
            self._add(f"{service.id} replicas", now, [service.ready])

    def forget(self, alive: set[str], now: float) -> None:
        """Drop the series of removed objects, and those that have expired."""
        for key, lines in list(self._lines.items()):
            if lines[-1].is_expired(now) or (key != ALL and key.partition(" ")[0] not in alive):
                del self._lines[key]
        for task_id in self._before.keys() - alive:
            del self._before[task_id]

    def export(self) -> dict[str, list[SavedLine]]:
        """All series, for usage_file.py."""
        return {key: [line.export() for line in lines] for key, lines in self._lines.items()}

    def restore(self, series: Mapping[str, Sequence[SavedLine]]) -> None:
        """Load the output of `export`, either completely or not at all. Raises ValueError."""
        restored = {key: new_lines(key) for key in series}
        for key, lines in restored.items():
            for line, data in zip(lines, series[key], strict=True):
                line.restore(data)
        self._lines = restored

    def _add(self, key: str, now: float, values: Sequence[float]) -> None:
        if key not in self._lines:
            self._lines[key] = new_lines(key)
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
    return Used(*map(sum, zip(*many, strict=True)))


def _sum_of_requests(many: Iterable[Sequence[float]]) -> Requests:
    return Requests(*map(sum, zip(*many, strict=True)))


def latency_between(old: RouteStats, new: RouteStats) -> float:
    """Return the mean latency of the requests between two readings, of which there must be at least one.

    HAProxy reports the plain mean of a backend's first 512 requests. After that, each request replaces 1/512 of the
    average (`swrate_add_dynamic` in its freq_ctr.h). On a quiet route, the average itself shows a slow minute as a
    small rise that lasts for hours.
    """
    old_weight = min(old.requests, _AVERAGED_REQUESTS) / min(new.requests, _AVERAGED_REQUESTS)
    old_weight *= (1 - 1 / _AVERAGED_REQUESTS) ** max(0, new.requests - max(old.requests, _AVERAGED_REQUESTS))
    change = new.latency_seconds - old.latency_seconds
    # Amplifying the part of the change that may come from rounding would draw spikes.
    rounding = max(-_LATENCY_RESOLUTION, min(_LATENCY_RESOLUTION, change))
    return max(0.0, old.latency_seconds + rounding + (change - rounding) / (1 - old_weight))
