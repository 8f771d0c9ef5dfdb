"""What containers have written to the disk, in bytes: on request, and step by step at each scrape.

Counting a million files takes seconds, for which no scrape should wait: each one continues for a moment where the last
one stopped, and returns each container's last complete result.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from flota.v1.local_pb2 import GetDiskUsageResponse
from flota.worker.runtime import mounts

# Seconds that one step may take, and after which a container is counted again.
_MOMENT = 0.05
_AGE = 60.0
_BLOCK = 512


class DiskUse:
    """For one thread."""

    def __init__(self, written: Callable[[str], Path], clock: Callable[[], float] = time.monotonic) -> None:
        """`written`: where a container's own files are, by its id."""
        self._written = written
        self._clock = clock
        self._known: dict[str, int] = {}
        self._counted: dict[str, float] = {}
        self._current: tuple[str, Iterator[int], int] | None = None

    def poll(self, container_ids: Iterable[str]) -> Mapping[str, int]:
        """Bytes by id, of those that were counted through."""
        there = list(container_ids)
        for gone in self._known.keys() - there:
            del self._known[gone], self._counted[gone]
        end = self._clock() + _MOMENT
        while self._clock() < end:
            if self._current is None:
                due = min(there, key=lambda one: self._counted.get(one, 0.0), default="")
                if not due or (due in self._counted and self._counted[due] > self._clock() - _AGE):
                    break
                self._current = due, _sizes(self._written(due)), 0
            name, files, total = self._current
            size = next(files, None)
            if size is not None:
                self._current = name, files, total + size
                continue
            self._current = None
            if name in there:
                self._known[name], self._counted[name] = total, self._clock()
        return self._known


def usage_of(state: Path) -> GetDiskUsageResponse:
    """Volumes, logs and containers' files in the state directory, and its file system. Blocks. Raises OSError."""
    disk = os.statvfs(state)
    usage = GetDiskUsageResponse(
        volumes=sum(_sizes(state / "volumes")),
        logs=sum(_sizes(state / "shipping")),
        disk_used=(disk.f_blocks - disk.f_bavail) * disk.f_frsize,
        disk_total=disk.f_blocks * disk.f_frsize,
    )
    for task in (state / "tasks").iterdir():
        usage.containers += sum(_sizes(task / "upper"))
        usage.volumes += sum(_sizes(task / "volumes"))
        # The task may be removed meanwhile.
        with suppress(OSError):
            usage.logs += sum(path.stat().st_blocks * _BLOCK for path in task.glob("log*"))
    return usage


def _sizes(top: Path) -> Iterator[int]:
    """Of everything below, files with several names once; what goes meanwhile is left out."""
    seen: set[int] = set()
    # What a volume's driver has mounted is on another disk, or on a server that may hang.
    top = Path(os.path.realpath(top))
    mounted = set(map(str, mounts.below(top))) if top.name == "volumes" else set()
    waiting = [str(top)]
    while waiting:
        try:
            with os.scandir(waiting.pop()) as entries:
                found = list(entries)
        except OSError:
            continue
        for entry in found:
            if entry.path in mounted:
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            if entry.is_dir(follow_symlinks=False):
                if not os.path.ismount(entry.path):
                    waiting.append(entry.path)
            elif status.st_nlink > 1:
                if status.st_ino in seen:
                    continue
                seen.add(status.st_ino)
            yield status.st_blocks * _BLOCK
