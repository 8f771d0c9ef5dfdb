"""The client side of `flota cp`: applies the path rules of `docker cp`, and streams tar archives through Tasks.Copy."""

import asyncio
import os
import posixpath
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import IO, Any, cast

import grpc

from flota.base.background import cancel
from flota.base.files import path_checks
from flota.client.session import Session
from flota.terminal.failures import CommandFailed, ConnectionLost
from flota.terminal.streams import local_archives, terminal
from flota.terminal.streams.exec_session import is_broken
from flota.v1.tasks_pb2 import CopyRequest, CopyResponse, CopyStart, CopyStarted

_STDIO = "-"
_MAX_LINKS = 10
_INCOMPLETE = "the copy may be incomplete"


async def download(
    session: Session, task: str, source: str, destination: str, *, keep_owners: bool, follow_link: bool
) -> None:
    """Copy from a task to this machine. Raises CommandFailed, AioRpcError, OSError."""
    if destination == _STDIO and sys.stdout.isatty():
        raise CommandFailed("a tar archive is not written to a terminal: redirect the output, or name a path")
    start = CopyStart(task=task, path=source, operation=CopyStart.OPERATION_READ)
    if follow_link or source.endswith(("/", "/.")):
        path, found = await _follow_links(session, task, source)
        start.task, start.path = found.task_id, path
    async with _call(session, start) as (call, found):
        if not found.exists:
            raise CommandFailed(f"no such file or directory: {task}:{source}")
        if destination == _STDIO:
            await _print(call)
            return
        target = local_archives.target_of(destination, _name(source), is_directory=found.is_directory)
        received = cast("IO[bytes]", _Received(call))
        for name in await asyncio.to_thread(local_archives.extract, received, target, keep_owners=keep_owners):
            session.warn(f"{name!r} is a device or pipe, and was not copied")
        # Read to the end to get the call's status: an archive truncated between two files looks complete.
        while await _read(call):
            pass


async def archive_head(session: Session, task: str, path: str, size: int, seconds: float) -> tuple[bytes, bool]:
    """Return as much of a path's archive as arrives within these limits, and whether that is all of it."""
    head = bytearray()
    start = CopyStart(task=task, path=path, operation=CopyStart.OPERATION_READ)
    with suppress(TimeoutError, CommandFailed, grpc.aio.AioRpcError):
        async with asyncio.timeout(seconds), _call(session, start) as (call, _):
            while len(head) < size:
                if not (chunk := await _read(call)):
                    return bytes(head), True
                head += chunk
    return bytes(head), False


async def upload(
    session: Session, task: str, source: str, destination: str, *, keep_owners: bool, follow_link: bool
) -> None:
    """Copy from this machine to a task. Raises CommandFailed, AioRpcError, OSError."""
    directory, found = await _follow_links(session, task, destination)
    if source == _STDIO:
        if not found.is_directory:
            raise CommandFailed(f"no such directory: {task}:{destination}")
        chunks = terminal.typed()
    else:
        local = local_archives.source_of(source, follow_link=follow_link or source.endswith(("/", "/.")))
        name = _name(source)
        if not found.is_directory:
            is_directory = path_checks.is_dir(local) and not path_checks.is_symlink(local)
            local_archives.check_new_name(f"{task}:{destination}", exists=found.exists, is_directory=is_directory)
            directory, name = posixpath.split(posixpath.normpath(posixpath.join("/", directory)))
        chunks = _joined(local_archives.pack(local, name, keep_owners=keep_owners))
    start = CopyStart(task=found.task_id, path=directory, operation=CopyStart.OPERATION_WRITE)
    async with _call(session, start) as (call, _):
        # Read while sending, because the node may refuse a file long before the archive ends.
        both = asyncio.create_task(_send(call, chunks)), asyncio.create_task(_read(call))
        try:
            await asyncio.gather(*both)
        finally:
            await cancel(*(one for one in both if not one.done()))


def _name(source: str) -> str:
    """The name that `source` gets in a destination directory; "." if only its content is copied."""
    name = posixpath.basename(source.rstrip("/"))
    return os.curdir if name in ("", os.pardir) else name


async def _follow_links(session: Session, task: str, path: str) -> tuple[str, CopyStarted]:
    """Resolve symbolic links in the task. Return the final path and its file information."""
    for _ in range(_MAX_LINKS):
        async with _call(session, CopyStart(task=task, path=path)) as (call, found):
            await _read(call)
        if not found.link_target:
            return path, found
        task, path = found.task_id, found.link_target
    raise CommandFailed(f"too many levels of symbolic links: {path}")


@asynccontextmanager
async def _call(session: Session, start: CopyStart) -> AsyncIterator[tuple[Any, CopyStarted]]:
    call = session.tasks.Copy()
    try:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await call.write(CopyRequest(start=start))
        if not isinstance(first := await call.read(), CopyResponse):
            raise ConnectionLost(_INCOMPLETE)
        yield call, first.started
    finally:
        call.cancel()


async def _read(call: Any) -> bytes:
    """The next chunk of the archive; empty when the call has succeeded."""
    try:
        answer = await call.read()
    except grpc.aio.AioRpcError as error:
        if is_broken(error):
            raise ConnectionLost(_INCOMPLETE, error.details()) from error
        raise
    if not isinstance(answer, CopyResponse):
        return b""
    if answer.error:
        raise CommandFailed(f"cannot copy to the task: {answer.error}")
    return answer.data


async def _send(call: Any, chunks: AsyncIterator[bytes]) -> None:
    # The reading side reports how the call ended.
    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
        async for chunk in chunks:
            await call.write(CopyRequest(data=chunk))
        await call.done_writing()


async def _joined(pieces: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Join small pieces, because each message has a cost on every manager that relays it."""
    waiting, size = [], 0
    for piece in pieces:
        waiting.append(piece)
        if (size := size + len(piece)) >= local_archives.CHUNK:
            yield b"".join(waiting)
            waiting, size = [], 0
    yield b"".join(waiting)


async def _print(call: Any) -> None:
    while data := await _read(call):
        sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


class _Received:
    """A call's archive as a file that another thread reads."""

    def __init__(self, call: Any) -> None:
        self._call, self._loop = call, asyncio.get_running_loop()
        self._rest = memoryview(b"")

    def read(self, size: int) -> bytes:
        if not self._rest:
            self._rest = memoryview(asyncio.run_coroutine_threadsafe(_read(self._call), self._loop).result())
        data, self._rest = self._rest[:size], self._rest[size:]
        return bytes(data)
