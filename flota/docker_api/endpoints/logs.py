"""/services/{id}/logs, /tasks/{id}/logs and /containers/{id}/logs: log lines in Docker's format."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias
from urllib.parse import quote_plus

import grpc.aio
from aiohttp import web
from google.protobuf.timestamp_pb2 import Timestamp

from flota.docker_api.http import Call, Route
from flota.docker_api.streams import MULTIPLEXED, RAW, STDERR, STDOUT, Streaming, frame
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api.values import iso_time, parse_time
from flota.specs.line_breaks import LineBreaks, Previews
from flota.specs.services.replicas import has_one_replica
from flota.v1.control_pb2 import GetServiceRequest, GetTaskRequest
from flota.v1.logs_pb2 import (
    LogContext,
    LogMessage,
    LogOptions,
    LogSelector,
    LogStream,
    SubscribeLogsMessage,
    SubscribeLogsRequest,
)

_LABEL = "com.docker.swarm"
Subscription: TypeAlias = "grpc.aio.UnaryStreamCall[Any, SubscribeLogsMessage]"


def options(call: Call) -> LogOptions:
    """The options in the query. Raises InvalidArgument."""
    wanted = LogOptions(follow=call.flag("follow"))
    # With a prefix, Docker's client expects one line in each frame.
    wanted.previews = wanted.follow and not (call.flag("timestamps") or call.flag("details"))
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
    return await _subscribed(call, selector, found.spec.task.container.tty, is_one_log=has_one_replica(found.spec))


async def task(call: Call) -> web.StreamResponse:
    """Lines of one task."""
    found = (await call.backend.control.GetTask(GetTaskRequest(task_id=call.name()))).task
    return await _subscribed(call, LogSelector(task_ids=[found.id]), found.spec.container.tty)


async def _subscribed(call: Call, selector: LogSelector, tty: bool, *, is_one_log: bool = True) -> web.StreamResponse:
    request = SubscribeLogsRequest(selector=selector, options=options(call))
    request.options.previews &= is_one_log
    return await lines(call, call.backend.logs.SubscribeLogs(request), tty)


async def lines(
    call: Call, subscription: Subscription, tty: bool, attributes: Mapping[str, str] | None = None
) -> web.StreamResponse:
    """Stream log lines, each in a multiplexing frame unless the container has a terminal.

    With details=1, a line is prefixed with `attributes`, or by default with the ids of its node, service and task.
    """
    timestamps, details = call.flag("timestamps"), call.flag("details")
    breaks = LineBreaks()
    previews = Previews()
    modern = call.version >= (1, 42)
    async with Streaming(call, (RAW if tty else MULTIPLEXED) if modern else RAW) as out:
        try:
            async for batch in subscription:
                parts = bytearray()
                for message in batch.messages:
                    text = _line(message, timestamps, details, attributes)
                    if not (timestamps or details):
                        text = breaks.before(message) + previews.remainder(message, text)
                    elif message.unfinished:
                        # Docker's client expects every frame to begin with the prefix, so end the line at once.
                        text += b"\n"
                    parts += text if tty else frame(_number(message), text)
                if parts:
                    await out.write(bytes(parts))
        finally:
            subscription.cancel()
    return out.response


def _number(message: LogMessage) -> int:
    return STDERR if message.stream == LogStream.LOG_STREAM_STDERR else STDOUT


def _line(message: LogMessage, timestamps: bool, details: bool, attributes: Mapping[str, str] | None) -> bytes:
    """`TIME KEY=VALUE,… LINE`, with the requested parts."""
    before = f"{iso_time(message.timestamp)} " if timestamps else ""
    if details:
        pairs = attributes.items() if attributes is not None else _task_of(message.context)
        before += ",".join(f"{key}={quote_plus(value)}" for key, value in pairs) + " "
    return before.encode() + message.data


def _task_of(context: LogContext) -> Iterable[tuple[str, str]]:
    yield f"{_LABEL}.node.id", context.node_id
    yield f"{_LABEL}.service.id", context.service_id
    yield f"{_LABEL}.task.id", context.task_id


ROUTES: list[Route] = [("GET", "/services/{id}/logs", service), ("GET", "/tasks/{id}/logs", task)]
