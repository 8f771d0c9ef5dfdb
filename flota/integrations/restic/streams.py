"""Streams a file into or out of a repository through a pipe, so that it needs neither memory nor disk space."""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress

from flota.base.background import cancel, to_the_end
from flota.integrations.restic.repository import Repository
from flota.v1.backups_pb2 import BackupSnapshot

_PART = 1 << 20


async def save_stream(repository: Repository, parts: AsyncIterator[bytes], snapshot: BackupSnapshot) -> None:
    """Save `parts` as one file, and set the id of `snapshot`. Raises ResticError, and what `parts` raises.

    restic cannot tell a broken stream from a complete one, so a failure may leave a truncated snapshot behind.
    """
    reading, writing = os.pipe()
    output = os.fdopen(writing, "wb")

    def close() -> None:
        with suppress(BrokenPipeError):
            output.close()

    async def feed() -> None:
        try:
            async for part in parts:
                await asyncio.to_thread(output.write, part)
        finally:
            await to_the_end(asyncio.to_thread(close))

    feeding = asyncio.create_task(feed(), name="restic's input")
    try:
        await repository.save(reading, snapshot, "")
        await feeding
    finally:
        os.close(reading)
        await cancel(feeding)
        close()


async def fetch_stream(repository: Repository, id: str) -> AsyncGenerator[bytes, None]:
    """Stream a snapshot's file. Raises ResticError after the last chunk if the file is incomplete."""
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb") as source:
        fetching = asyncio.create_task(repository.fetch(id, writing), name="restic's output")
        fetching.add_done_callback(lambda _: os.close(writing))
        try:
            while part := await asyncio.to_thread(source.read, _PART):
                yield part
            await fetching
        finally:
            await cancel(fetching)
