"""Runs short commands (crun, cp, mount) without blocking the event loop and without helper processes.

A pidfd signals a child's exit. The output of flota's own tools goes to a memfd, which needs no reader task and is not
blocked by a daemonized grandchild that keeps the descriptor open. The output of a user's command may be endless, so it
goes through a pipe, and only its beginning is kept.
"""

import asyncio
import os
import stat
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from flota.base import linux_calls
from flota.base.background import to_the_end
from flota.base.files.descriptors import Closing
from flota.base.processes import programs
from flota.base.processes.memory_budgets import Budget

_OUTPUT_LIMIT = 64 << 10
_KILL_LIMIT = 5.0


@dataclass(frozen=True)
class Completed:
    """A command's result. `code` is negative for a signal. `output` combines stdout and stderr, at most 64 KiB."""

    code: int
    output: str


@contextmanager
def no_input() -> Iterator[int]:
    """Yield an empty pipe as a container's stdin.

    The node's /dev/null is not used, because the runtime would chown it to the container's user.
    """
    reader, writer = os.pipe()
    os.close(writer)
    try:
        open_to_all(reader)
        yield reader
    finally:
        os.close(reader)


def open_to_all(pipe: int | str) -> None:
    """Let any user in a container reopen a stdio pipe (/dev/stdout), for example after gosu. Raises OSError."""
    if stat.S_ISFIFO(os.stat(pipe).st_mode):
        os.chmod(pipe, 0o666)


async def run(
    command: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    limit: float = 30,
    pass_fds: Sequence[int] = (),
    most: int = _OUTPUT_LIMIT,
    budget: Budget | None = None,
) -> Completed:
    """Run a command to its end, for at most `limit` seconds; at most `most` bytes of its output are returned.

    It has no memory `budget` by default, because containers and FUSE daemons would inherit that.
    Raises TimeoutError (the command is killed), OSError when it cannot be started.
    """
    with Closing(linux_calls.memfd_create("output")) as output:
        async with programs.spawn(
            command,
            timeout=limit,
            stdout=output,
            stderr=output,
            env=env,
            pass_fds=pass_fds,
            own_group=False,
            budget=budget,
        ) as child:
            code = await child.wait()
        return Completed(code, os.pread(output, most, 0).decode(errors="replace").strip())


async def run_users(command: Sequence[str], *, limit: float, end: Callable[[int], None]) -> Completed:
    """Run a user's command. On timeout or cancellation, `end` is called with the child's PID to stop it.

    Raises TimeoutError, or OSError if the command cannot be started.
    """
    reader, writer = os.pipe()
    loop = asyncio.get_running_loop()
    kept = bytearray()

    def read() -> bool:
        try:
            chunk = os.read(reader, _OUTPUT_LIMIT)
        except BlockingIOError:
            return False
        kept.extend(chunk[: _OUTPUT_LIMIT - len(kept)])
        if not chunk:
            loop.remove_reader(reader)
        return bool(chunk)

    try:
        os.set_blocking(reader, False)
        loop.add_reader(reader, read)
        try:
            open_to_all(writer)
            with no_input() as nothing:
                process = programs.start(command, stdin=nothing, stdout=writer, stderr=writer, start_new_session=True)
        finally:
            os.close(writer)
        try:
            await finished(process, limit)
        except BaseException:
            end(process.pid)
            await to_the_end(_ended(process))
            raise
        while read():
            pass
        return Completed(process.returncode, kept.decode(errors="replace").strip())
    finally:
        loop.remove_reader(reader)
        os.close(reader)


async def _ended(process: subprocess.Popen[bytes]) -> None:
    try:
        await finished(process, _KILL_LIMIT)
    except TimeoutError:
        process.kill()
        # A process that hangs in a file system survives SIGKILL. `subprocess` reaps it later.
        with suppress(TimeoutError):
            await finished(process, _KILL_LIMIT)


async def finished(process: subprocess.Popen[bytes], limit: float) -> None:
    """Wait for a child to exit, and reap it. Raises TimeoutError."""
    async with asyncio.timeout(limit):
        await ended(process)


async def ended(process: subprocess.Popen[bytes]) -> None:
    """Wait without a timeout for a child to exit, and reap it."""
    await programs.exited(process)
    process.wait()
