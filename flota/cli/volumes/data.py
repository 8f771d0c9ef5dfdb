"""The client side of `volume import` and `volume export`: reads and writes local archives, and shows progress."""

import fcntl
import os
import stat
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, aclosing, contextmanager, suppress

import grpc

from flota.cli.arguments.destinations import atomic_file
from flota.client import lookup, volume_data
from flota.client.errors import DAEMON_SAYS
from flota.client.names import explained
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.objects import print_objects
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.session import Session
from flota.terminal.streams import terminal
from flota.v1.types_pb2 import NodeRole
from flota.v1.volume_data_pb2 import DataProgress, ExportRequest, ImportResult, ImportStart
lazy from flota.v1.local_pb2 import ListVolumesRequest

_STDIO = "-"
_CHUNK = 1 << 20
# Seconds until the first line of progress, and between further ones where they cannot overwrite each other.
_FIRST_REPORT, _REPORT_INTERVAL = 1.0, 5.0
_TERMINAL_INTERVAL = 0.2


async def import_volume(session: Session, start: ImportStart, source: str, node: str, quiet: bool) -> ImportResult:
    """Import `source`. Raises ClientError, AioRpcError."""
    info = await session.info()
    is_local = not session.remote and not node and info.role != NodeRole.NODE_ROLE_MANAGER
    if is_local:
        await _check_without_managers(session, start, info.description.hostname if info.node_id else "")
    start.node_id = (await lookup.node(session, node)).id if node else ""
    start.preferred_node_id = info.node_id if session.one_node else ""
    with ExitStack() as stack:
        archive = _open_source(start, source, stack, is_this_machine=not session.elsewhere and not node)
        progress = stack.enter_context(_progress("Importing", quiet))
        try:
            return await volume_data.run_import(session, start, archive, on_progress=progress.show, local=is_local)
        except grpc.aio.AioRpcError as error:
            # A refusal is about the user's own archive or directory, not about the daemon.
            failure = await explained(session, error)
            raise type(failure)(str(failure).removeprefix(DAEMON_SAYS)) from error


async def _check_without_managers(session: Session, start: ImportStart, hostname: str) -> None:
    """Refuse an import for which the managers must be asked. `hostname` is empty outside a swarm."""
    advice = f"on a manager, run the command with --node {hostname}" if hostname else "first run `flota swarm init`"
    if start.replace:
        raise CommandFailed(f"--replace needs the managers, which keep track of the volume's copies: {advice}")
    if not hostname:
        return
    if not (await session.agent.ListVolumes(ListVolumesRequest(names=[start.name]))).volumes:
        session.warn(f"a worker cannot check whether another node has the volume {start.name}: see `flota volume ls`")


def _open_source(
    start: ImportStart, source: str, stack: ExitStack, *, is_this_machine: bool
) -> AsyncIterator[bytes] | None:
    """Return the archive that `source` names, or else set `start.directory`."""
    if source == _STDIO:
        if sys.stdin.isatty():
            raise BadFlag("an archive cannot be read from a terminal: name a file, or use a pipe")
        return _piped(sys.stdin.fileno())
    if os.path.isdir(source) or not os.path.exists(source):  # noqa: TID251 - no stored data depends on it
        if not source or not (is_this_machine or os.path.isabs(source)):
            raise BadFlag(f"invalid SOURCE {source!r}: an archive, or a directory's absolute path is needed")
        start.directory = os.path.join(os.getcwd(), source)
        return None
    try:
        descriptor = os.open(source, os.O_RDONLY)
    except OSError as error:
        raise CommandFailed(f"cannot read {source}: {error.strerror}") from None
    stack.callback(os.close, descriptor)
    if not stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
        return _piped(descriptor)
    start.archive_bytes = status.st_size
    return _chunks(descriptor, source)


def _piped(descriptor: int) -> AsyncIterator[bytes]:
    # A larger pipe gives larger messages, and each message has a cost on every manager that relays it.
    with suppress(OSError, AttributeError):
        fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _CHUNK)
    return terminal.typed(descriptor, _CHUNK)


async def _chunks(descriptor: int, path: str) -> AsyncIterator[bytes]:
    try:
        while chunk := os.read(descriptor, _CHUNK):
            yield chunk
    except OSError as error:
        raise CommandFailed(f"cannot read {path}: {error.strerror}") from None


def report(session: Session, start: ImportStart, result: ImportResult, form: str | None) -> None:
    """Print the result of an import."""
    if form:
        shape = {
            "Name": start.name,
            "Node": result.hostname,
            "Files": result.files,
            "Bytes": result.bytes,
            "WrittenBytes": result.written_bytes,
            "Repeated": result.is_repeat,
            "Kept": result.kept,
            "SourceChanged": result.source_changed,
        }
        print_objects([shape], form)
    else:
        changes = f"; {listed_size(result.written_bytes)} had changed" if result.is_repeat else ""
        files = "1 file" if result.files == 1 else f"{result.files:,} files"
        size = f"{files}, {listed_size(result.bytes)}{changes}"
        echo(f"Imported volume {start.name} on {result.hostname} ({size}).")
        if result.kept:
            echo(f"Its former data is kept as volume {result.kept}.")
    if result.source_changed:
        session.warn(
            f"{start.directory} was changed during the import, so the volume may be inconsistent: "
            "stop what writes there, and import again before a task uses the volume"
        )


async def export_volume(session: Session, request: ExportRequest, path: str, node: str, quiet: bool) -> None:
    """Write the archive to `path`. Raises CommandFailed, AioRpcError."""
    if path == _STDIO and sys.stdout.isatty():
        raise BadFlag("an archive cannot be written to a terminal: use --output FILE, or a pipe")
    is_local = not session.remote and not node and (await session.info()).role != NodeRole.NODE_ROLE_MANAGER
    request.node_id = (await lookup.node(session, node)).id if node else ""
    written = DataProgress()
    with ExitStack() as stack:
        output = sys.stdout.buffer if path == _STDIO else stack.enter_context(atomic_file(path))
        progress = stack.enter_context(_progress("Exporting", quiet))
        async with aclosing(volume_data.export(session, request, local=is_local)) as parts:
            async for part in parts:
                output.write(part.data)
                written.bytes += len(part.data)
                written.total_bytes += part.total_bytes
                progress.show(written)
        output.flush()


class _Progress:
    """Shows progress on standard error, because standard output may carry an archive."""

    def __init__(self, verb: str, quiet: bool) -> None:
        self._verb = verb
        self._due = float("inf") if quiet else time.monotonic() + _FIRST_REPORT
        self._is_terminal = sys.stderr.isatty()
        self._has_line = False

    def show(self, progress: DataProgress) -> None:
        if (now := time.monotonic()) < self._due:
            return
        self._due = now + (_TERMINAL_INTERVAL if self._is_terminal else _REPORT_INTERVAL)
        text = f"{self._verb}: {listed_size(progress.bytes)}"
        if progress.total_bytes:
            text += f" of {listed_size(max(progress.total_bytes, progress.bytes))}"
        if progress.files:
            text += f", {progress.files:,} files"
        self._has_line = self._is_terminal
        sys.stderr.write(f"\r{text}\x1b[K" if self._is_terminal else f"{text}\n")
        sys.stderr.flush()

    def clear(self) -> None:
        if self._has_line:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()


@contextmanager
def _progress(verb: str, quiet: bool) -> Iterator[_Progress]:
    progress = _Progress(verb, quiet)
    try:
        yield progress
    finally:
        progress.clear()
