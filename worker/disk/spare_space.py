"""Keeps a little of the disk allocated, so that a one-off task can start on a full disk and delete files."""

import asyncio
import os
import shutil
from contextlib import suppress
from pathlib import Path

# The reserve is 1/_SHARE of the disk, at most _MAX_BYTES. It includes _FILES files, as a container also needs inodes.
_SHARE, _MAX_BYTES, _FILES = 200, 4 << 20, 64


class SpareSpace:
    """A disk reserve, held as files in `directory`. No method raises, because most tasks do not need the reserve."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._is_held = False

    async def hold(self) -> None:
        """Allocate the reserve, unless it is already held."""
        if not self._is_held:
            self._is_held = True
            await asyncio.to_thread(self._allocate)

    async def release_if_needed(self) -> None:
        """Release the reserve if the disk has fewer free bytes or inodes than the reserve holds."""
        with suppress(OSError):
            disk = await asyncio.to_thread(os.statvfs, self._directory)
            if disk.f_bavail * disk.f_frsize < _size(disk) or (disk.f_files and disk.f_favail < _FILES):
                self._is_held = False
                await asyncio.to_thread(shutil.rmtree, self._directory)

    def _allocate(self) -> None:
        with suppress(OSError):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            for number in range(_FILES):
                (self._directory / str(number)).touch(0o600)
            with (self._directory / "0").open("r+b") as file:
                os.posix_fallocate(file.fileno(), 0, _size(os.statvfs(self._directory)))


def _size(disk: os.statvfs_result) -> int:
    return min(disk.f_blocks * disk.f_frsize // _SHARE, _MAX_BYTES)
