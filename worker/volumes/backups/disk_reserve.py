"""Keeps restic's cache and local backup directories from using up the disk's reserved free space."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from flota.integrations.restic.access import ResticError, parse_url
from flota.integrations.restic.repository import SPACE_POLL_INTERVAL, Repository
from flota.worker.runtime.filesystem import network_shares
from flota.worker.volumes import space

# restic cannot limit its cache, which holds a repository's index and directory listings.
_MIN_FREE_FOR_CACHE = 1 << 30


def usable_cache(cache: Path) -> Path | None:
    """Return the cache directory, or None if its disk has little free space. Raises OSError."""
    return cache if space.room(cache).bytes >= _MIN_FREE_FOR_CACHE else None


@asynccontextmanager
async def kept_free(repository: Repository, url: str, volumes: Path) -> AsyncIterator[None]:
    """If `url` is on the same disk as `volumes`, abort the backup when only the reserved space is free.

    The partial backup's data is then removed. Raises NoSpace.
    """
    address = parse_url(url)
    target = Path(address.path or "/")
    if address.kind != "directory" or not await network_shares.call(target, partial(_is_same_disk, target, volumes)):
        yield
        return
    try:
        async with space.watching(volumes, f"a backup to {url}", SPACE_POLL_INTERVAL):
            yield
    except space.NoSpace:
        with suppress(ResticError):
            await repository.remove_unused_data()
        raise


def _is_same_disk(one: Path, other: Path) -> bool:
    # If the target has vanished, restic reports that.
    with suppress(OSError):
        return os.stat(one).st_dev == os.stat(other).st_dev
    return False
