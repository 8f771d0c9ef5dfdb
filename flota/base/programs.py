"""Runs a program to its end, with limits on time and output, at little cost to a large process.

uvloop starts children with fork(2), which copies the process's page tables while the event loop stands still, and makes
its next write to each page a fault. `subprocess` uses vfork(2), which does neither.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO

_MAX_OUTPUT, _MAX_ERRORS = 64 << 20, 64 << 10


class TooMuchOutput(OSError):
    """The message names the limit."""


async def run(
    command: Sequence[str],
    environment: Mapping[str, str],
    folder: Path,
    limit: float,
    given: bytes = b"",
    nested: bool = False,
) -> tuple[int, bytes, bytes]:
    """Status, output and errors of a child, which ends with all its own. Raises OSError, TimeoutError.

    `nested`: this process is such a child itself. The new one stays in its group, so that it ends with it.
    """
    child, readers = _start(command, environment, folder, given, nested), []
    try:
        async with asyncio.timeout(limit):
            for pipe, most in ((child.stdout, _MAX_OUTPUT), (child.stderr, _MAX_ERRORS)):
                assert pipe is not None
                readers.append(asyncio.create_task(_read(pipe, most)))
            output, errors = await asyncio.gather(*readers)
            await _until_ended(child)
    finally:
        for reader in readers:
            reader.cancel()
        # The child is not reaped yet, so its id is still its own.
        with suppress(ProcessLookupError):
            (os.kill if nested else os.killpg)(child.pid, signal.SIGKILL)
        await _until_ended(child)
        status = child.wait()
    return status, output, errors


def _start(
    command: Sequence[str], environment: Mapping[str, str], folder: Path, given: bytes, nested: bool
) -> subprocess.Popen[bytes]:
    with open(os.memfd_create("input"), "w+b") as source:
        source.write(given)
        source.seek(0)
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, stdin=source, stdout=pipe, stderr=pipe, env=environment, cwd=folder, start_new_session=not nested
        )


async def _until_ended(child: subprocess.Popen[bytes]) -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    with ExitStack() as stack:
        handle = os.pidfd_open(child.pid)
        stack.callback(os.close, handle)
        loop.add_reader(handle, ended.set)
        stack.callback(loop.remove_reader, handle)
        await ended.wait()


async def _read(pipe: IO[bytes], most: int) -> bytes:
    stream = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        partial(asyncio.StreamReaderProtocol, stream), pipe
    )
    try:
        await stream.readexactly(most)
    except asyncio.IncompleteReadError as ended:
        return ended.partial
    finally:
        transport.close()
    raise TooMuchOutput(f"the answer is larger than {most >> 10:,} KiB")
