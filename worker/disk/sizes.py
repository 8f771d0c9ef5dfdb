"""Measures the disk usage of files in bytes, and that of containers' writable layers incrementally.

Counting a million files takes seconds, which is too long for a scrape. Each scrape therefore resumes the count briefly,
and returns each container's last complete result.
"""

import os
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

# One poll may take _POLL_BUDGET seconds. A container is measured again after _AGE seconds.
_POLL_BUDGET = 0.05
_AGE = 60.0
BLOCK = 512
_MOUNT_ID = re.compile(rb"^mnt_id:\s*(\d+)$", re.MULTILINE)
_OVERLAY_ROOT = re.compile(rb"^(\d+) \S+ \S+ / / .* - overlay ", re.MULTILINE)


class DiskUse:
    """Measures writable layers incrementally. Not thread-safe."""

    def __init__(self, written: Callable[[str], Path], clock: Callable[[], float] = time.monotonic) -> None:
        """`written` returns the directory of a container's writable layer, given its ID."""
        self._written = written
        self._clock = clock
        self._known: dict[str, int] = {}
        self._counted: dict[str, float] = {}
        self._current: tuple[str, Iterator[int], int] | None = None

    def poll(self, container_ids: Iterable[str]) -> Mapping[str, int]:
        """Continue measuring, and return the sizes in bytes of the containers that have been fully measured."""
        existing = list(container_ids)
        for gone in self._known.keys() - existing:
            del self._known[gone], self._counted[gone]
        end = self._clock() + _POLL_BUDGET
        while self._clock() < end:
            if self._current is None:
                due = min(existing, key=lambda one: self._counted.get(one, 0.0), default="")
                if not due or (due in self._counted and self._counted[due] > self._clock() - _AGE):
                    break
                self._current = due, file_sizes(self._written(due)), 0
            name, files, total = self._current
            size = next(files, None)
            if size is not None:
                self._current = name, files, total + size
                continue
            self._current = None
            if name in existing:
                self._known[name], self._counted[name] = total, self._clock()
        return self._known


def file_sizes(top: Path, skipped: Collection[str] = ()) -> Iterator[int]:
    """Yield the size of each file below `top` on the same file system. Hard links count once.

    Files that disappear during the walk are ignored. The paths in `skipped` are not accessed.
    """
    seen: set[int] = set()
    waiting = [os.path.realpath(top)]
    while waiting:
        if (directory := waiting.pop()) in skipped:
            continue
        with suppress(OSError), os.scandir(directory) as entries:
            device = os.stat(directory).st_dev
            for entry in entries:
                if entry.path in skipped:
                    continue
                try:
                    status = entry.stat(follow_symlinks=False)
                except OSError:
                    continue
                if entry.is_dir(follow_symlinks=False):
                    if status.st_dev == device:
                        waiting.append(entry.path)
                elif status.st_nlink > 1:
                    if status.st_ino in seen:
                        continue
                    seen.add(status.st_ino)
                yield status.st_blocks * BLOCK


def deleted_sizes(pids: Iterable[int]) -> Iterator[int]:
    """Yield the sizes of the files that a container's processes deleted from its writable layer but still have open."""
    seen: set[tuple[int, int]] = set()
    for pid in pids:
        process, roots = Path(f"/proc/{pid}"), None
        with suppress(OSError), os.scandir(process / "fd") as descriptors:
            for descriptor in descriptors:
                with suppress(OSError):
                    if not os.readlink(descriptor.path).endswith(" (deleted)"):
                        continue
                    # Check the mount first: a file on another mount may be in memory, or on a server that hangs.
                    roots = _OVERLAY_ROOT.findall((process / "mountinfo").read_bytes()) if roots is None else roots
                    mount = _MOUNT_ID.search((process / "fdinfo" / descriptor.name).read_bytes())
                    if mount is None or mount[1] not in roots:
                        continue
                    status = os.stat(descriptor.path)
                    if not status.st_nlink and (status.st_dev, status.st_ino) not in seen:
                        seen.add((status.st_dev, status.st_ino))
                        yield status.st_blocks * BLOCK
