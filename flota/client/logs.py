"""Reads the logs of tasks, in order, also across a change of leader."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from itertools import repeat

lazy import grpc

from flota.base.wall_time import wall_time_ns
from flota.client.errors import status_of
from flota.client.reconnect import fail_over
from flota.client.session import Session
from flota.rpc.resuming import resumed
from flota.specs.access.ownership import STACK
from flota.specs.logs.log_cursor import LogCursor
from flota.specs.logs.log_lines import Line, data_of, message_of
from flota.specs.messages.plain_text import plain
from flota.v1.logs_pb2 import (
    LogMessage,
    LogOptions,
    LogProgress,
    LogSelector,
    SubscribeLogsMessage,
    SubscribeLogsRequest,
)
from flota.v1.objects_pb2 import Service

# An incomplete line is emitted once it reaches this length.
_MAX_LINE = 1 << 20
# For `last_lines`: the timeout in seconds, and the maximum characters per line.
_LAST_LINES_WITHIN = 5.0
_MAX_SHOWN = 500


class BatchSink(ABC):
    """Reassembles log lines per task and stream, and passes batches of complete lines to a subclass."""

    def __init__(self) -> None:
        self._parts: dict[tuple[str, int], Line] = {}

    @abstractmethod
    async def show_lines(self, lines: Sequence[Line]) -> None:
        """Handle complete lines and previews. A line has the time of its first part."""

    def warn(self, text: str) -> None:  # noqa: B027 - optional
        """Handle a warning from the managers, such as one about an unreachable node."""

    def show_progress(self, progress: LogProgress) -> None:  # noqa: B027 - optional
        """Handle a new state of a followed log."""

    def flush(self) -> None:  # noqa: B027 - optional
        """Called after each batch of lines."""

    async def write(self, lines: Sequence[Line]) -> None:
        """Emit lines, and buffer those that are incomplete."""
        if self._parts or not all(map(bytes.endswith, map(data_of, lines), repeat(b"\n"))):
            lines = list(filter(None, map(self._joined, lines)))
        await self.show_lines(lines)

    def _joined(self, line: Line) -> Line | None:
        source, time, ordinal, data = line
        key = (source.task_id, source.stream)
        if key in self._parts:
            _, time, ordinal, before = self._parts[key]
            data = before + data
        if not source.preview:
            if not (data.endswith(b"\n") or source.is_last) and len(data) < _MAX_LINE:
                self._parts[key] = source, time, ordinal, data
                return None
            self._parts.pop(key, None)
        return source, time, ordinal, data

    async def finish(self) -> None:
        """Emit the incomplete lines that are still buffered."""
        await self.show_lines(list(self._parts.values()))
        self._parts.clear()


class LineSink(BatchSink):
    """Reassembles log lines per task and stream, and passes each complete line to a subclass."""

    @abstractmethod
    async def show_line(self, message: LogMessage, data: bytes) -> None:
        """Handle a complete line. `message` has the time of its first part."""

    async def show_lines(self, lines: Sequence[Line]) -> None:
        """Call `show_line` for each line."""
        for line in lines:
            await self.show_line(message_of(line), data_of(line))


def select_by_name(name: str, services: Iterable[Service]) -> LogSelector:
    """Select the live and archived logs of a service, or else a stack. If neither exists, select archives by name."""
    services = list(services)
    if ids := [service.id for service in services if service.spec.annotations.name == name]:
        return LogSelector(service_ids=ids, service_name=name)
    if ids := [service.id for service in services if name and service.spec.annotations.labels.get(STACK) == name]:
        return LogSelector(service_ids=ids, stack=name)
    return LogSelector(service_name=name, stack=name, task_name=name)


async def follow(
    session: Session,
    selector: LogSelector,
    options: LogOptions,
    writer: BatchSink,
    reselect: Callable[[], Awaitable[bool]] | None = None,
) -> None:
    """Write the existing lines to `writer` and, with options.follow, new ones until the stream ends.

    A stream that breaks is reopened at the same position, without duplicates. Before each stream is opened,
    `reselect` may change `selector`; it returns False if there is nothing more to follow.
    """
    cursor = LogCursor(options, wall_time_ns())

    async def subscribe() -> AsyncIterator[SubscribeLogsMessage]:
        if reselect is None or await reselect():
            request = SubscribeLogsRequest(selector=selector, options=cursor.options(), blocks=True)
            try:
                async for answer in session.logs.SubscribeLogs(request):
                    yield answer
            except Exception as error:
                if status_of(error) != "NOT_FOUND" or not (request.selector.task_ids and selector.task_name):
                    raise
                # The task was removed after it was looked up. Its name still selects its archived log.
                request.selector.ClearField("task_ids")
                async for answer in session.logs.SubscribeLogs(request):
                    yield answer

    try:
        async with aclosing(resumed(subscribe, lambda error: fail_over(session, error))) as answers:
            async for answer in answers:
                for warning in answer.warnings:
                    writer.warn(warning)
                await writer.write(cursor.new_lines(answer))
                if answer.HasField("progress"):
                    writer.show_progress(answer.progress)
                writer.flush()
    finally:
        await writer.finish()
        writer.flush()


class _Collector(LineSink):
    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    async def show_line(self, message: LogMessage, data: bytes) -> None:
        self.lines.append(plain(data.decode(errors="replace").rstrip("\r\n")[:_MAX_SHOWN]))


async def last_lines(session: Session, task_id: str, count: int) -> list[str]:
    """Return a task's last lines, safe to print. Empty on an error or timeout, because they only add detail."""
    collector = _Collector()
    with suppress(grpc.aio.AioRpcError, TimeoutError):
        async with asyncio.timeout(_LAST_LINES_WITHIN):
            await follow(session, LogSelector(task_ids=[task_id]), LogOptions(tail=count), collector)
    return collector.lines[-count:]
