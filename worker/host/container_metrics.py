"""Resource usage of containers, with cAdvisor's metric names and labels, so that its dashboards and alerts work.

Read from the kernel at each scrape, in the thread that answers /metrics.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from flota.base.metrics.exposition import WrittenFamily
from flota.base.wall_time import age_of, wall_time
from flota.specs import ids
from flota.specs.containers.container_labels import container_labels
from flota.specs.task_states import task_name
from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2 import TaskStats
from flota.v1.types_pb2 import TaskStatus
from flota.worker.disk.sizes import DiskUse
from flota.worker.runtime.runtime import Runtime
from flota.worker.standalone.container_index import ContainerIndex
from flota.worker.tasks.state_machine import RUNNING, is_over

_NANO = 1e-9
_NOT_IN_A_NAME = re.compile(r"[^a-zA-Z0-9_]")
_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})
# _PERIOD is the CFS period that crun sets, in microseconds. _SHARES is a cgroup's default CPU shares.
_PERIOD = 100_000
_SHARES = 1024
_OOM_EVENTS = "container_oom_events_total"
# Seconds for which a container keeps that series after its end. Otherwise no scrape would see the kill that ended it.
_OOM_EXPORTED_FOR = 300
# The exit code after SIGKILL.
_KILLED = 137


class Running(NamedTuple):
    """A running container."""

    task: Task
    status: TaskStatus
    stats: TaskStats
    # Size of the writable layer in bytes; None until it has been measured.
    written: int | None = None


class Observer:
    """Reads the state of all containers on this node, both tasks and standalone ones. Callable from any thread."""

    def __init__(self, find_containers: ContainerIndex, runtime: Runtime) -> None:
        self._find_containers = find_containers
        self._runtime = runtime
        self._disk = DiskUse(runtime.upper_directory)

    def running(self) -> list[Running]:
        """Return the running containers with their resource usage."""
        statuses = [(task, self._find_containers.status(task.id)) for task in self._find_containers.all()]
        known = {task.id: (task, status) for task, status in statuses if status is not None and status.state == RUNNING}
        written = self._disk.poll(known)
        used = self._runtime.usage_now(list(known))
        return [Running(*known[task_id], stats, written.get(task_id)) for task_id, stats in used.items()]

    def oom_killed(self) -> list[tuple[Task, TaskStatus]]:
        """Return the ended containers in which the OOM killer has killed a process."""
        statuses = [(task, self._find_containers.status(task.id)) for task in self._find_containers.all()]
        return [(task, one) for task, one in statuses if one and is_over(one.state) and one.container.oom_killed]

    def states(self) -> dict[str, int]:
        """Count the containers by Docker state."""
        found = {"running": 0, "paused": 0, "stopped": 0}
        for task in self._find_containers.all():
            status = self._find_containers.status(task.id)
            if self._runtime.is_paused(task.id):
                found["paused"] += 1
            elif status is not None and status.state == RUNNING:
                found["running"] += 1
            elif status is not None and is_over(status.state):
                found["stopped"] += 1
        return found


class _Series(NamedTuple):
    """A cAdvisor metric. `values` returns pairs of a value and its extra labels, already formatted."""

    name: str
    kind: str
    text: str
    values: Callable[[Running], Iterable[tuple[float, str]]]


def _plain(name: str, kind: str, text: str, value: Callable[[Running], float | None]) -> _Series:
    def values(one: Running) -> Iterable[tuple[float, str]]:
        found = value(one)
        return () if found is None else ((found, ""),)

    return _Series(name, kind, text, values)


def _each(
    name: str, text: str, parts: Callable[[TaskStats], Iterable[Any]], label: str, key: str, field: str
) -> _Series:
    """A counter for each network interface, or each disk."""
    shown = _device if label == "device" else str

    def values(one: Running) -> Iterable[tuple[float, str]]:
        return [(getattr(part, field), f',{label}="{shown(getattr(part, key))}"') for part in parts(one.stats)]

    return _Series(name, "counter", text, values)


@lru_cache(maxsize=256)
def _device(numbers: str) -> str:
    """Return the device path for "MAJOR:MINOR" (/dev/sda for 8:0), or the numbers if the kernel has no name for it."""
    try:
        lines = Path(f"/sys/dev/block/{numbers}/uevent").read_text().splitlines()
    except OSError:
        return numbers
    return next((f"/dev/{line.partition('=')[2]}" for line in lines if line.startswith("DEVNAME=")), numbers)


def _memory(one: Running, *names: str) -> float:
    """A line of memory.stat, by its name on cgroup v1 or v2."""
    details = one.stats.memory.details
    return next((details[name] for name in names if name in details), 0)


def _quota(one: Running) -> float | None:
    return one.task.spec.resources.limits.nano_cpus * _NANO * _PERIOD or None


def _limited(value: Callable[[Running], float]) -> Callable[[Running], float | None]:
    """Restrict a metric to containers with a CPU limit."""
    return lambda one: value(one) if _quota(one) else None


_SERIES = (
    _plain(
        "container_last_seen",
        "gauge",
        "Time of the last measurement, in seconds since 1970.",
        lambda one: int(wall_time()),
    ),
    _plain(
        "container_start_time_seconds",
        "gauge",
        "Start time, in seconds since 1970.",
        lambda one: one.status.container.started_at.seconds or one.status.timestamp.seconds,
    ),
    _Series(
        "container_cpu_usage_seconds_total",
        "counter",
        "CPU time used.",
        lambda one: ((one.stats.cpu.total * _NANO, ',cpu="total"'),),
    ),
    _plain(
        "container_cpu_user_seconds_total",
        "counter",
        "CPU time in user space.",
        lambda one: one.stats.cpu.user * _NANO,
    ),
    _plain(
        "container_cpu_system_seconds_total",
        "counter",
        "CPU time in the kernel.",
        lambda one: one.stats.cpu.system * _NANO,
    ),
    _plain(
        "container_cpu_cfs_periods_total",
        "counter",
        "Elapsed periods of the CPU limit.",
        _limited(lambda one: one.stats.cpu.periods),
    ),
    _plain(
        "container_cpu_cfs_throttled_periods_total",
        "counter",
        "Throttled periods of the CPU limit.",
        _limited(lambda one: one.stats.cpu.throttled_periods),
    ),
    _plain(
        "container_cpu_cfs_throttled_seconds_total",
        "counter",
        "Time throttled by the CPU limit.",
        _limited(lambda one: one.stats.cpu.throttled * _NANO),
    ),
    _plain(
        "container_memory_usage_bytes",
        "gauge",
        "Memory in use, including the page cache.",
        lambda one: one.stats.memory.usage,
    ),
    _plain(
        "container_memory_working_set_bytes",
        "gauge",
        "Memory in use, without inactive page cache.",
        lambda one: one.stats.memory.used,
    ),
    _plain("container_memory_max_usage_bytes", "gauge", "Peak memory usage.", lambda one: one.stats.memory.peak),
    _plain(
        "container_memory_rss",
        "gauge",
        "Anonymous memory (RSS).",
        lambda one: _memory(one, "total_rss", "rss", "anon"),
    ),
    _plain("container_memory_cache", "gauge", "Page cache.", lambda one: _memory(one, "total_cache", "cache", "file")),
    _plain(
        "container_memory_mapped_file",
        "gauge",
        "Memory-mapped files.",
        lambda one: _memory(one, "total_mapped_file", "mapped_file", "file_mapped"),
    ),
    _plain("container_memory_swap", "gauge", "Swap in use.", lambda one: one.stats.memory.swap),
    _plain(
        _OOM_EVENTS,
        "counter",
        "Processes killed by the OOM killer.",
        lambda one: one.stats.memory.oom_kills,
    ),
    _plain("container_threads", "gauge", "Number of threads.", lambda one: one.stats.pids),
    *(
        _each(
            f"container_network_{way}_{what}_total",
            f"{text} {word}.",
            lambda stats: stats.networks,
            "interface",
            "name",
            f"{prefix}_{field}",
        )
        for way, prefix, word in (("receive", "received", "received"), ("transmit", "sent", "sent"))
        for what, field, text in (
            ("bytes", "bytes", "Bytes"),
            ("packets", "packets", "Packets"),
            ("errors", "errors", "Packets with errors"),
            ("packets_dropped", "dropped", "Packets dropped when"),
        )
    ),
    *(
        _each(f"container_fs_{name}_total", text, lambda stats: stats.blocks, "device", "device", field)
        for name, text, field in (
            ("reads_bytes", "Bytes read from disks.", "read_bytes"),
            ("writes_bytes", "Bytes written to disks.", "written_bytes"),
            ("reads", "Reads from disks.", "reads"),
            ("writes", "Writes to disks.", "writes"),
        )
    ),
    _plain(
        "container_fs_usage_bytes",
        "gauge",
        "Bytes in the container's writable layer, without volumes.",
        lambda one: one.written,
    ),
    _plain("container_spec_cpu_period", "gauge", "Period of the CPU limit, in microseconds.", lambda one: _PERIOD),
    _plain("container_spec_cpu_quota", "gauge", "CPU time allowed per period, in microseconds.", _quota),
    _plain(
        "container_spec_cpu_shares",
        "gauge",
        "CPU shares (relative weight).",
        lambda one: one.task.spec.resources.cpu_shares or _SHARES,
    ),
    _plain(
        "container_spec_memory_limit_bytes",
        "gauge",
        "Memory limit; 0 = none.",
        lambda one: one.task.spec.resources.limits.memory_bytes,
    ),
    _plain(
        "container_spec_memory_reservation_limit_bytes",
        "gauge",
        "Memory reservation; 0 = none.",
        lambda one: one.task.spec.resources.reservations.memory_bytes,
    ),
    _plain(
        "container_spec_memory_swap_limit_bytes",
        "gauge",
        "Limit of memory plus swap; 0 = none.",
        lambda one: max(0, one.task.spec.resources.memory_swap_bytes),
    ),
)


class ContainerMetrics(Collector):
    """Collects container metrics, one instance per worker. Both callbacks may run in another thread."""

    def __init__(
        self,
        running: Callable[[], Iterable[Running]],
        oom_killed: Callable[[], Iterable[tuple[Task, TaskStatus]]] = tuple,
    ) -> None:
        self._running = running
        self._oom_killed = oom_killed
        # Each container's OOM kills at the last scrape that found it running.
        self._kills: dict[str, int] = {}

    def describe(self) -> Iterator[Metric]:
        """Yield all metric families without samples."""
        return (WrittenFamily(series.name, series.text, series.kind, []) for series in _SERIES)

    def collect(self) -> Iterator[Metric]:
        """Called in the thread that answers /metrics."""
        found = [(one, _written(labels_of(one.task))) for one in self._running()]
        for series in _SERIES:
            lines = [
                f"{series.name}{{{labels}{more}}} {value}\n"
                for one, labels in found
                for value, more in series.values(one)
            ]
            if series.name == _OOM_EVENTS:
                lines += self._final_oom_events(one for one, _ in found)
            yield WrittenFamily(series.name, series.text, series.kind, lines)

    def _final_oom_events(self, running: Iterable[Running]) -> list[str]:
        """Return the lines of recently ended containers, whose control groups no longer exist."""
        kills = {one.task.id: one.stats.memory.oom_kills for one in running}
        lines = []
        for task, status in self._oom_killed():
            if task.id not in kills and age_of(status.timestamp.seconds) < _OOM_EXPORTED_FOR:
                kills[task.id] = self._kills.get(task.id, 0)
                count = max(1, kills[task.id] + (status.container.exit_code == _KILLED))
                lines.append(f"{_OOM_EVENTS}{{{_written(labels_of(task))}}} {count}\n")
        self._kills = kills
        return lines


def _written(labels: Mapping[str, str]) -> str:
    return ",".join(f'{name}="{value.translate(_ESCAPES)}"' for name, value in labels.items())


def labels_of(task: Task) -> dict[str, str]:
    """Return the labels that cAdvisor would export for this container on a Docker host."""
    labels = {
        "id": f"/docker/{ids.container_id(task.id)}",
        "name": task_name(task),
        "image": task.spec.container.image,
    }
    for key, value in container_labels(task).items():
        if value:
            labels.setdefault(f"container_label_{_NOT_IN_A_NAME.sub('_', key)}", value)
    return labels
