"""Receives a stream of parts into a file, and decompresses files.

The files have no names: the kernel deletes them when they are closed or the process ends.
"""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import Executor
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, cast

from flota.base.processes.own_memory import reusing_large_blocks
from flota.worker.images.archives.contents import Extent
from flota.worker.images.layers.compression import HEAD_SIZE, is_compressed, plain

_CHUNK = 1 << 20


async def receive(data: AsyncIterator[bytes], directory: Path, threads: Executor) -> BinaryIO:
    """Write all of `data` to a new file, which the caller must close. Raises OSError and the errors of `data`."""
    loop = asyncio.get_running_loop()
    file = await loop.run_in_executor(threads, new_file, directory)
    try:
        with reusing_large_blocks():
            async for part in data:
                await loop.run_in_executor(threads, _write, file, part)
    except BaseException:
        file.close()
        raise
    return file


def new_file(directory: Path) -> BinaryIO:
    """An empty file without a name. Raises OSError."""
    return cast(BinaryIO, TemporaryFile(dir=directory, buffering=0))


def make_plain(file: BinaryIO, directory: Path) -> BinaryIO:
    """The file itself, or a decompressed copy if it is compressed. Blocks. Raises Damaged, OSError."""
    if not is_compressed(Extent(file).read(HEAD_SIZE)):
        return file
    source, target = plain(Extent(file)), new_file(directory)
    try:
        while part := source.read(_CHUNK):
            _write(target, part)
    except BaseException:
        target.close()
        raise
    return target


def _write(file: BinaryIO, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]
