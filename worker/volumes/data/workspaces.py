"""The work directories of imports and exports, STATE/volumes/.data-TOKEN. They are on the volumes' file system.

An export holds its volume under the name of its directory. The next worker removes what a killed one has left.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.worker.files import private_directories
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes.store import Volumes

_PREFIX = ".data-"


@asynccontextmanager
async def workspace(volumes: Volumes) -> AsyncIterator[Path]:
    """Provide an empty directory that is deleted after the block. Raises OSError."""
    work = volumes.directory / f"{_PREFIX}{secrets.token_hex(8)}"
    await in_thread(private_directories.directory, volumes.directory)
    try:
        await in_thread(work.mkdir, 0o700)
        yield work
    finally:
        await to_the_end(discard(volumes, work))


def existing(volumes: Volumes) -> list[Path]:
    """Return all work directories. Blocks."""
    return path_checks.matching(volumes.directory, f"{_PREFIX}*")


async def discard(volumes: Volumes, work: Path) -> None:
    """Delete a work directory, and release its volume. Raises OSError."""
    await volumes.release(work.name)
    await asyncio.to_thread(mounts.delete, work)
