"""Checks the node's file systems, its connection tracking table and OOM kills, and reports them as node conditions.

The cost on a healthy node does not depend on the number of tasks. Memory and process ids are measured with each
heartbeat (agent/node_pressure.py).
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.files import small_files
from flota.base.files.file_systems import FileSystem, file_systems, mount_point
from flota.overlay.errors import OverlayError
from flota.overlay.reconciliation.ingress_namespace import Ingress
from flota.specs.syntax.units import format_size
from flota.worker.agent.node_pressure import RELIEF, disk_thresholds
from flota.worker.cluster.take_overs import check_take_overs
from flota.worker.runtime.cgroups.memory_groups import MemoryGroups
from flota.worker.runtime.cgroups.usage import read_number
from flota.worker.tasks.tasks import Tasks

# Seconds between checks. A condition is listed only after conditions.PERSISTENCE, so two consecutive checks must find
# it.
_INTERVAL = 10.0
# Writes fail before the last block is used, so a disk counts as full while it still has free space. The threshold is
# the "nearly full" threshold divided by _FULL_SHARE, and at most _FULL_BELOW (bytes, inodes).
_FULL_SHARE, _FULL_BELOW = 5, (16 << 20, 200)
# The conntrack table usage, as a fraction, at which the condition is reported and at which it is cleared.
_TABLE_FULL, _TABLE_RELIEVED = 0.9, 0.8
_CONNTRACK = "/proc/sys/net/netfilter/nf_conntrack_"
# A task is reported after this many OOM kills within this many seconds.
_KILLS, _KILL_WINDOW = 3, 600.0


class Disks:
    """Reports file systems that are full, nearly full or read-only."""

    def __init__(self, state: Path) -> None:
        self._state = str(state)
        # For each reported subject: whether it is completely full.
        self._reported: dict[str, bool] = {}

    def check(self, found: Iterable[FileSystem]) -> None:
        """Raises OSError."""
        before, self._reported, read_only = self._reported, {}, set()
        for directory, usage, is_read_only in found:
            if is_read_only:
                read_only.add(mounted := mount_point(directory))
                conditions.report(Code.DISK_READ_ONLY, mounted, f"nothing can be written to {directory}")
                continue
            subject = conditions.STATE_DIRECTORY if directory == self._state else directory
            total, free = usage.f_blocks * usage.f_frsize, (usage.f_bavail * usage.f_frsize, usage.f_favail)
            low = disk_thresholds(total, usage.f_files)
            none = [min(one // _FULL_SHARE, most) for one, most in zip(low, _FULL_BELOW, strict=True)]
            is_full = _is_below(free, none, was_below=before.get(subject, False))
            # Node pressure already says that the state directory's disk is nearly full.
            if is_full or (directory != self._state and _is_below(free, low, was_below=subject in before)):
                self._reported[subject] = is_full
                left = f"{format_size(free[0])} of {format_size(total)}"
                left += f" and {usage.f_favail} inodes" if usage.f_favail < low[1] else ""
                conditions.report(Code.FILE_SYSTEM_FULL, subject, f"{left} are free", degraded=not is_full)
        conditions.retain(Code.FILE_SYSTEM_FULL, self._reported)
        conditions.retain(Code.DISK_READ_ONLY, read_only)


def _is_below(free: Iterable[int], limits: Iterable[int], *, was_below: bool) -> bool:
    return any(left < limit * (RELIEF if was_below else 1) for left, limit in zip(free, limits, strict=True))


class OomKills:
    """Reports running tasks whose processes are killed repeatedly. `kills_of` returns a task's count."""

    def __init__(self, kills_of: Callable[[str], int]) -> None:
        self._kills_of = kills_of
        self._total: int | None = None
        self._counts: dict[str, int] = {}
        self._times: dict[str, deque[float]] = {}

    def check(self, services: Mapping[str, str], total: int, now: float) -> None:
        """`services` maps the running tasks to their services. `total` counts the kills on the whole machine."""
        if total != self._total:
            before, self._counts = self._counts, {task_id: self._kills_of(task_id) for task_id in services}
            # Ignore the OOM kills that the first check finds, because their age is unknown.
            for task_id, count in self._counts.items() if self._total is not None else ():
                if new := count - before.get(task_id, 0):
                    self._times.setdefault(task_id, deque(maxlen=_KILLS)).extend([now] * min(new, _KILLS))
            self._total = total
        self._times = {task_id: times for task_id, times in self._times.items() if task_id in services}
        found = [one for one, times in self._times.items() if len(times) == _KILLS and now - times[0] < _KILL_WINDOW]
        conditions.retain(Code.TASK_OOM_KILLS, found)
        for task_id in found:
            cause = f"the OOM killer has ended {self._counts[task_id]} processes of task {task_id[:12]}"
            conditions.report(Code.TASK_OOM_KILLS, task_id, cause, service_id=services[task_id])


class NodeChecks:
    """Runs the checks while the node is in a swarm."""

    def __init__(self, state: Path, run: Path, tasks: Tasks, memory: MemoryGroups, ingress: Ingress) -> None:
        self._directories, self._tasks, self._ingress = (state, run), tasks, ingress
        self._disks, self._kills = Disks(state), OomKills(memory.oom_kills)
        self._is_table_full = False

    async def run(self) -> None:
        """Runs until cancelled. Raises OSError."""
        try:
            while True:
                running = filter(None, map(self._tasks.get, self._tasks.running_ids()))
                await asyncio.to_thread(self._check_files, {task.id: task.service_id for task in running})
                await self._check_connections()
                await check_take_overs(self._directories[0])
                await asyncio.sleep(_INTERVAL)
        finally:
            for code in (Code.FILE_SYSTEM_FULL, Code.DISK_READ_ONLY, Code.TASK_OOM_KILLS, Code.CONNECTION_TABLE_FULL):
                conditions.retain(code)
            conditions.retain(Code.TAKE_OVER_UNFINISHED)

    def _check_files(self, services: Mapping[str, str]) -> None:
        self._disks.check(file_systems(*self._directories))
        total = small_files.read("/proc/vmstat").partition(b"\noom_kill ")[2].partition(b"\n")[0]
        self._kills.check(services, int(total or 0), time.monotonic())

    async def _check_connections(self) -> None:
        used, limit = _connections(), read_number(f"{_CONNTRACK}max")
        # The limit is per namespace. The ingress network's namespace also tracks the reverse proxy's connections to
        # tasks, so it may reach the limit first.
        if used > limit // 100:
            with suppress(OverlayError, OSError):
                if await self._ingress.namespace() is not None:
                    used = max(used, await self._ingress.inside(_connections))
        self._is_table_full = 0 < limit * (_TABLE_RELIEVED if self._is_table_full else _TABLE_FULL) <= used
        if self._is_table_full:
            conditions.report(Code.CONNECTION_TABLE_FULL, "", f"{used} of {limit} entries are in use")
        else:
            conditions.clear(Code.CONNECTION_TABLE_FULL, "")


def _connections() -> int:
    """The tracked connections of the calling thread's namespace."""
    return read_number(f"{_CONNTRACK}count")
