"""The files of this node's volumes that a sync cycle, a transfer or a backup could not read.

A suspected file is read again at once, and listed if that fails too. It stays listed until it is readable or gone.
"""

import asyncio
import errno
import mmap
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.base.background import until_any_set
from flota.base.files.durable_files import write_durably
from flota.base.files.format_versions import Unreadable, json_text, read_json
from flota.worker.runtime.filesystem import mounts, network_shares
from flota.worker.volumes.record import Volume
from flota.worker.volumes.transfer import attributes, tree

# The maximum number of files that are tracked for one volume.
MAX_FILES = 5
# The seconds between two checks. A disk may retry a bad block for seconds, and serve no other request meanwhile, so
# within these bounds the interval is _REST_FACTOR times as long as the failed reads took.
_MIN_INTERVAL, _MAX_INTERVAL, _REST_FACTOR = 5.0, 120.0, 10
# One call in a thread reads at most _READS_IN_STEP times _READ_SIZE bytes.
_READ_SIZE, _READS_IN_STEP = 512 << 10, 32
_STEP_TIMEOUT = 60.0


@dataclass
class _File:
    # The file is known to be readable up to here.
    offset: int
    is_listed: bool = False


class UnreadableFiles:
    """Tracks the files below the volumes' `directory`. Keep `run` running. `get` returns a volume's record."""

    def __init__(self, directory: Path, get: Callable[[str], Volume | None], changed: Callable[[], None]) -> None:
        self._directory = directory
        self._get = get
        self._changed = changed
        self._files: dict[tuple[str, str], _File] = {}
        self._saved: set[tuple[str, str]] = set()
        self._check_due = asyncio.Event()

    def suspect(self, volumes: Iterable[str], path: str, offset: int = 0) -> None:
        """Have a path checked, which is relative to the root of one of these volumes."""
        for volume in volumes:
            if sum(name == volume for name, _ in self._files) < MAX_FILES and (volume, path) not in self._files:
                self._files[volume, path] = _File(offset)
                self._check_due.set()

    def paths(self, volume: str) -> list[str]:
        """Return the volume's unreadable paths, relative to its root. Any thread may call this."""
        return sorted(path for (name, path), file in list(self._files.items()) if name == volume and file.is_listed)

    async def run(self, record: Path) -> None:
        """Check the files until cancelled. `record` keeps the list for the next worker."""
        with suppress(Unreadable):
            for volume, path, offset in (await asyncio.to_thread(read_json, record) or {}).get("files", ()):
                self.suspect([volume], path, offset)
                self._saved.add((volume, path))
        while True:
            self._check_due.clear()
            await self._save(record)
            seconds = await self.check()
            await self._save(record)
            if self._files:
                interval = min(max(_MIN_INTERVAL, _REST_FACTOR * seconds), _MAX_INTERVAL)
                await until_any_set(self._check_due, limit=interval)
            else:
                await self._check_due.wait()

    async def check(self) -> float:
        """Read each file once, and return the seconds that the failed reads have taken."""
        clock = asyncio.get_running_loop().time
        seconds = 0.0
        for (volume, path), file in list(self._files.items()):
            was_listed, offset = file.is_listed, file.offset
            root = self._directory / volume / "_data"
            try:
                while True:
                    began = clock()
                    step = partial(self._read_on, volume, path, offset)
                    async with asyncio.timeout(_STEP_TIMEOUT):
                        reached = await network_shares.call((root, path), step)
                    if reached is None:
                        break
                    file.offset = offset = reached
            except OSError:
                seconds += clock() - began
                file.is_listed = True
            else:
                file.is_listed = False
                del self._files[volume, path]
            if file.is_listed != was_listed:
                self._changed()
        return seconds

    async def _save(self, record: Path) -> None:
        if (keys := set(self._files)) != self._saved:
            entries = [(*key, file.offset) for key, file in self._files.items()]
            # The failing disk may take no writes.
            with suppress(OSError):
                await asyncio.to_thread(write_durably, record, json_text({"files": entries}))
                self._saved = keys

    def _read_on(self, name: str, path: str, offset: int) -> int | None:
        """Read a part of a file, and return the next offset; None if the rest is readable or gone. Raises OSError."""
        root = self._directory / name / "_data"
        if (volume := self._get(name)) is None or volume.copy_of:
            return None
        if volume.options and not mounts.is_mounted(root):
            raise OSError(errno.ENODEV, "its storage cannot be checked before the next use")
        try:
            return _read_on(root, path, offset)
        except OSError as error:
            if error.errno in tree.GONE:
                return None
            raise


def _read_on(root: Path, path: str, offset: int) -> int | None:
    with ExitStack() as descriptors:
        pinned = descriptors.enter_context(tree.opened(root))
        for name in Path(path).parts:
            pinned = tree.pin(pinned, name)
            descriptors.callback(os.close, pinned)
        status = os.fstat(pinned)
        attributes.read(tree.path_of(pinned), status)
        if stat.S_ISDIR(status.st_mode):
            os.listdir(tree.path_of(pinned))
        if not stat.S_ISREG(status.st_mode):
            return None
        file = _open_uncached(tree.path_of(pinned))
        descriptors.callback(os.close, file)
        # Direct reads need a buffer that is aligned to pages.
        buffer = descriptors.enter_context(mmap.mmap(-1, _READ_SIZE))
        for _ in range(_READS_IN_STEP):
            offset = tree.seek(file, offset, os.SEEK_DATA, status.st_size)
            if offset >= status.st_size or not (count := os.preadv(file, [buffer], offset)):
                return None
            offset += count
            # The end of a growing file is not aligned, so a direct read from there would fail.
            if offset >= status.st_size:
                return None
        return offset


def _open_uncached(path: str) -> int:
    """Open a file for reads from its disk, if possible. Snapshots that share a bad block do not share the cache."""
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOATIME
    try:
        return os.open(path, flags | os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return os.open(path, flags)
