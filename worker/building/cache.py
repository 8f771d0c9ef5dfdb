"""The build cache: buildah's storage, shared by all builds of this node.

    STATE/builds/cache/storage     layers and images of each step, and base images
                      /unfinished  marks a running or interrupted build, which may have left containers

It holds second copies of layers, so it is deleted as a whole: on request, after a week without use, and when the disk
reaches the threshold for images. Hard links to the files of the image store would save the space, but containers see
how many links a file has, and some programs (cron) refuse one with several.
"""

import asyncio
import os
import secrets
import shutil
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TypeVar

import structlog

from flota.base.background import to_the_end
from flota.rpc.errors import FailedPrecondition
from flota.v1.local_pb2 import GetBuildCacheResponse
from flota.worker import private_directories
from flota.worker.images.unpack import total_size

_log = structlog.get_logger("building")
NAME = "cache"
MAX_AGE = 7 * 86_400.0
# Seconds between checks.
_CHECK_SECONDS = 600.0

T = TypeVar("T")


class Cache:
    """The cache in `directory`. It is deleted when `high` per cent of the disk are used; 0 = never for that."""

    def __init__(self, directory: Path, threads: Executor, high: int) -> None:
        self._directory = directory
        self._threads = threads
        self._high = high
        self._users = 0
        # Held while a build starts to use the cache, and while the cache is deleted.
        self._lock = asyncio.Lock()

    @property
    def storage(self) -> Path:
        """buildah's graphroot."""
        return self._directory / "storage"

    @asynccontextmanager
    async def in_use(self, clean: Callable[[], Awaitable[None]]) -> AsyncGenerator[None, None]:
        """Use the cache for a build, for as long as the block lasts. `clean` removes leftovers of an interrupted build.

        Raises OSError, and what `clean` does.
        """
        marker = self._directory / "unfinished"
        async with self._lock:
            private_directories.directory(self._directory)
            if not self._users and marker.exists():
                await clean()
            marker.touch()
            self._users += 1
        try:
            yield
            if self._users == 1:
                marker.unlink(missing_ok=True)
        finally:
            self._users -= 1

    async def status(self) -> GetBuildCacheResponse:
        """Its size and last use."""
        answer = GetBuildCacheResponse()
        with suppress(OSError):
            answer.used_at.FromMilliseconds(int(self._directory.stat().st_mtime * 1000))
            answer.bytes = await self._in_thread(lambda: total_size(self.storage))
        return answer

    async def prune(self) -> int:
        """Delete the cache; the bytes freed. Raises FailedPrecondition (a build is running), OSError."""
        async with self._lock:
            if self._users:
                raise FailedPrecondition("a build goes on: its cache stays")
            if not self._directory.exists():
                return 0
            aside = self._directory.with_name(f"gone-{secrets.token_hex(6)}")
            self._directory.rename(aside)
        return await to_the_end(self._in_thread(lambda: _delete(aside)))

    async def collect_always(self) -> None:
        """Check periodically whether to delete the cache; runs until cancelled."""
        while True:
            try:
                if not self._users and self._is_expired(time.time()):
                    _log.info("build cache deleted", bytes=await self.prune())
            except (OSError, FailedPrecondition) as error:
                _log.warning("build cache not deleted", reason=str(error))
            await asyncio.sleep(_CHECK_SECONDS)

    def _is_expired(self, now: float) -> bool:
        try:
            used = self._directory.stat().st_mtime
        except FileNotFoundError:
            return False
        disk = os.statvfs(self._directory)
        full = (disk.f_blocks - disk.f_bavail) * 100 >= disk.f_blocks * self._high
        return now - used > MAX_AGE or (self._high > 0 and full)

    async def _in_thread(self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, function)


def _delete(directory: Path) -> int:
    size = total_size(directory)
    shutil.rmtree(directory, ignore_errors=True)
    return size
