"""Measures directories for a take-over's plan: their size, and the time that a last copy takes. All functions block."""

import os
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

# Only Linux installs this package, and clients on other systems import this module.
lazy from xxhash import xxh3_64_intdigest

from flota.admin.take_over.facts import Pass, Size
from flota.base.wall_time import wall_time_ns

# A bind mount may be a whole disk of media files, of which the plan needs no exact size.
_MEASURE_SECONDS = 10.0
_SYSTEM_FOLDERS = ("/dev", "/proc", "/run", "/sys", "/var/run")
# A file that has changed within this time is expected to change again. PostgreSQL writes a checkpoint every 5 minutes.
_RECENT_SECONDS = 600.0
_SAMPLES = 32
_SAMPLE_BYTES = 8 << 20
_READ_BYTES = 512 << 10


def is_of_system(path: str) -> bool:
    return path in ("", "/") or any(Path(path).is_relative_to(folder) for folder in _SYSTEM_FOLDERS)


def measure(path: str, seconds: float = _MEASURE_SECONDS) -> Size:
    """Return the disk space of a file, or of a directory on its own file system."""
    try:
        top = os.stat(path)
    except OSError:
        return Size()
    if not stat.S_ISDIR(top.st_mode):
        return Size(top.st_size, has_files=stat.S_ISREG(top.st_mode), is_folder=False)
    # Docker may keep its volumes anywhere, also under /run.
    if is_of_system(path) and not path.endswith("/_data"):
        return Size()
    deadline = time.monotonic() + seconds
    total = 0
    has_files = False
    for _, status in walk(path):
        if time.monotonic() > deadline:
            return Size(total, has_files=True, is_complete=False)
        total += status.st_blocks * 512
        has_files = has_files or not stat.S_ISDIR(status.st_mode)
    return Size(total, has_files)


def walk(top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the entries below a directory. Containers may be deleting them meanwhile."""
    device = os.stat(top).st_dev
    folders = [top]
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                with suppress(OSError):
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode) and status.st_dev == device:
                        folders.append(entry.path)
                    yield entry.path, status


def measure_pass(folder: str, seconds: float = _MEASURE_SECONDS) -> Pass:
    """Time a pass like the last copy's: list all files, and read those that have changed recently.

    The rate of reading comes from samples that are spread over these files, as only some may be in the page cache.
    """
    began = time.monotonic()
    recent = wall_time_ns() / 1e9 - _RECENT_SECONDS
    changed: list[tuple[str, int]] = []
    with suppress(OSError):
        for path, status in walk(folder):
            if stat.S_ISREG(status.st_mode) and status.st_ctime > recent:
                changed.append((path, min(status.st_size, status.st_blocks * 512)))
    listed = time.monotonic()
    total = sum(size for _, size in changed)
    sampled = 0
    for path, offset in _samples(changed, max(total // _SAMPLES, _SAMPLE_BYTES)):
        sampled += _read_sample(path, offset)
        if time.monotonic() > listed + seconds:
            break
    reading = (time.monotonic() - listed) * total / sampled if sampled else 0
    return Pass(total, listed - began + reading)


def _samples(files: list[tuple[str, int]], distance: int) -> Iterator[tuple[str, int]]:
    """Yield a file and an offset after each `distance` bytes of the files."""
    offset = 0
    for path, size in files:
        while offset < size:
            yield path, offset
            offset += distance
        offset -= size


def _read_sample(path: str, offset: int) -> int:
    """Read and hash a part of a file, as the copy does. Return the number of bytes."""
    count = 0
    # A container may have replaced the file with a link or a pipe meanwhile.
    with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", 0) as file:
        while count < _SAMPLE_BYTES and (data := os.pread(file.fileno(), _READ_BYTES, offset + count)):
            xxh3_64_intdigest(data)
            count += len(data)
    return count
