"""/services/{id}/logs, /tasks/{id}/logs and /containers/{id}/logs: log lines in Docker's format."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import Any
from urllib.parse import quote_plus

import grpc.aio
from aiohttp import web
from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.wall_time import wall_time_ns
from flota.docker_api.failures import failure_of
from flota.docker_api.http import Call, Route
from flota.docker_api.streams import MULTIPLEXED, RAW, STDERR, STDOUT, SYSTEM_ERROR, Streaming, frame
from flota.docker_api.translation.container import log_attributes
from flota.rpc.errors import InvalidArgument
from flota.rpc.resuming import resumed
from flota.specs.docker_api.values import parse_time
from flota.specs.logs.line_breaks import LineBreaks
from flota.specs.logs.log_cursor import LogCursor
from flota.specs.logs.log_lines import Line, Source, line_of, sources_of, stamp, unpack
from flota.v1.control_pb2 import GetServiceRequest, GetTaskRequest
from flota.v1.logs_pb2 import (
    LogOptions,
    LogSelector,
    LogStream,
    SubscribeLogsMessage,
    SubscribeLogsRequest,
)

_LABEL = "com.docker.swarm"
# Looking up a value of an enum takes as long as encoding a line.
_STANDARD_ERROR = LogStream.LOG_STREAM_STDERR
type Subscription = grpc.aio.UnaryStreamCall[Any, SubscribeLogsMessage]


def options(call: Call) -> LogOptions:
    """The options in the query. Raises InvalidArgument."""
    wanted = LogOptions(follow=call.flag("follow"))
    tail = call.query("tail")
    if tail not in ("", "all"):
        if not (tail.isascii() and tail.removeprefix("-").isdigit()):
            raise InvalidArgument.of("tail", tail, "a number of lines or all is needed")
        # A negative number means all lines.
        if int(tail) >= 0:
            wanted.tail = int(tail)
    if call.query("since") not in ("", "0"):
        wanted.since.CopyFrom(_time(call, "since"))
    if call.query("until") not in ("", "0"):
        wanted.until.CopyFrom(_time(call, "until"))
    if call.flag("stdout"):
        wanted.streams.append(LogStream.LOG_STREAM_STDOUT)
    if call.flag("stderr"):
        wanted.streams.append(LogStream.LOG_STREAM_STDERR)
    if not wanted.streams:
        raise InvalidArgument("Bad parameters: you must choose at least one stream")
    return wanted


def _time(call: Call, name: str) -> Timestamp:
    try:
        return parse_time(call.query(name))
    except ValueError:
        needed = "Unix seconds or a time such as 2026-01-31T13:45:00Z are needed"
        raise InvalidArgument.of(name, call.query(name), needed) from None


async def service(call: Call) -> web.StreamResponse:
    """Lines of all tasks of a service."""
    found = (await call.backend.control.GetService(GetServiceRequest(service_id=call.name()))).service
    selector = LogSelector(service_ids=[found.id])
    return await _subscribed(call, selector, found.spec.task.container.tty)


async def task(call: Call) -> web.StreamResponse:
    """Lines of one task."""
    found = (await call.backend.control.GetTask(GetTaskRequest(task_id=call.name()))).task
    return await _subscribed(call, LogSelector(task_ids=[found.id]), found.spec.container.tty)


async def _subscribed(call: Call, selector: LogSelector, tty: bool) -> web.StreamResponse:
    """Stream the lines of tasks, also across a change of leader."""
    wanted = options(call)
    # With a terminal, all text is standard output.
    has_standard_error = call.flag("stderr") and not tty
    cursor = LogCursor(wanted, wall_time_ns())
    encoder = _Encoder(call, tty)

    def subscribe() -> Subscription:
        request = SubscribeLogsRequest(selector=selector, options=cursor.options(), blocks=True)
        return call.backend.logs.SubscribeLogs(request)

    batches = resumed(subscribe, retry_first=True)
    async with Streaming(call, encoder.content_type) as out, aclosing(batches):
        try:
            async for batch in batches:
                warnings = batch.missing_nodes if has_standard_error else ()
                new_lines = cursor.new_lines(batch)
                if call.flag("details"):
                    await _add_attributes(call, sources_of(new_lines), encoder.task_attributes)
                if data := encoder.lines([*map(line_of, warnings), *new_lines]):
                    await out.write(data)
        except grpc.aio.AioRpcError as error:
            await out.write(encoder.error(error))
            raise
    return out.response


async def _add_attributes(call: Call, sources: Iterable[Source], known: dict[str, Mapping[str, str]]) -> None:
    """Add the log attributes of the sources' tasks to `known`, by task id."""
    for task_id in {source.task_id for source in sources} - known.keys() - {""}:
        try:
            found = await call.backend.last_known.GetTask(GetTaskRequest(task_id=task_id))
        except grpc.aio.AioRpcError as error:
            # The log of a removed task outlives its spec. After any other failure, the next batch asks again.
            if error.code() == grpc.StatusCode.NOT_FOUND:
                known[task_id] = {}
        else:
            known[task_id] = log_attributes(found.task)


async def lines(call: Call, subscription: Subscription, tty: bool, attributes: Mapping[str, str]) -> web.StreamResponse:
    """Stream the lines of a container on this node."""
    encoder = _Encoder(call, tty, attributes)
    async with Streaming(call, encoder.content_type) as out:
        try:
            async for batch in subscription:
                if data := encoder.lines(unpack(batch)):
                    await out.write(data)
        finally:
            subscription.cancel()
    return out.response


class _Encoder:
    """Encodes log lines, each in a multiplexing frame unless the container has a terminal.

    With details=1, a line is prefixed with `attributes`, or by default with the ids of its node, service and task,
    and that task's entry in `task_attributes`.
    """

    def __init__(self, call: Call, tty: bool, attributes: Mapping[str, str] | None = None) -> None:
        self.content_type = MULTIPLEXED if call.version >= (1, 42) and not tty else RAW
        self._timestamps = call.flag("timestamps")
        self._details = call.flag("details")
        self._tty = tty
        self._attributes = attributes
        self.task_attributes: dict[str, Mapping[str, str]] = {}
        self._breaks = LineBreaks()

    def lines(self, lines: Sequence[Line]) -> bytes:
        """Encode each line as `TIME KEY=VALUE,… LINE`, with the requested parts."""
        details = {source: self._details_of(source) for source in sources_of(lines)}
        has_prefix = self._timestamps or self._details
        parts = []
        for source, time, _, data in lines:
            text = (details[source] if has_prefix else self._breaks.before(source)) + data
            if self._timestamps:
                text = b"%b %b" % (stamp(time), text)
            if has_prefix and source.unfinished:
                # Docker's client expects every frame to begin with the prefix, so end the line at once.
                text += b"\n"
            number = STDERR if source.stream == _STANDARD_ERROR else STDOUT
            parts.append(text if self._tty else frame(number, text))
        return b"".join(parts)

    def _details_of(self, source: Source) -> bytes:
        if not self._details:
            return b""
        if self._attributes is not None:
            pairs = sorted(self._attributes.items())
        else:
            pairs = sorted([*_task_of(source), *self.task_attributes.get(source.task_id, {}).items()])
        return ",".join(f"{quote_plus(key)}={quote_plus(value)}" for key, value in pairs).encode() + b" "

    def error(self, error: grpc.aio.AioRpcError) -> bytes:
        """Encode the reason why the stream ends early, as Docker does."""
        text = f"Error grabbing logs: {failure_of(error)}\n".encode()
        return text if self._tty else frame(SYSTEM_ERROR, text)


def _task_of(source: Source) -> Iterable[tuple[str, str]]:
    yield f"{_LABEL}.node.id", source.node_id
    yield f"{_LABEL}.service.id", source.service_id
    yield f"{_LABEL}.task.id", source.task_id


ROUTES: list[Route] = [("GET", "/services/{id}/logs", service), ("GET", "/tasks/{id}/logs", task)]
