"""Prints logs with the task of each line, in order, also across a change of leader.

Lines go to the stream that the container wrote to: standard output or standard error. JSON goes to standard output.
"""

from __future__ import annotations

import datetime
import itertools
import json
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TextIO

from google.protobuf.timestamp_pb2 import Timestamp

from flota.cli.output.screen import echo, escaped
from flota.client.formatting import short_id
from flota.client.logs import LineSink
from flota.client.reconnect import is_manager_lost
from flota.model.task_states import slot_name
from flota.specs.line_breaks import LineBreaks, Previews
from flota.v1.logs_pb2 import LogContext, LogMessage, LogStream

if TYPE_CHECKING:
    from flota.cli.arguments.log_options import LogFlags
    from flota.cli.session import Session
    from flota.v1.objects_pb2 import Task

_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)


@dataclass(frozen=True)
class Style:
    """Formatting options."""

    flags: LogFlags
    colour: bool = False
    # Width of the service's slot numbers.
    slot_width: int = 1


@dataclass
class Writer(LineSink):
    """Prints log messages as whole lines, buffering partial ones."""

    session: Session
    style: Style
    _authors: dict[str, tuple[bytes, bytes]] = field(default_factory=dict)
    _origins: dict[tuple[str, str], dict[str, object]] = field(default_factory=dict)
    _hostnames: dict[str, str] = field(default_factory=dict)
    _warned: set[str] = field(default_factory=set)
    _colours: itertools.cycle[int] = field(default_factory=lambda: itertools.cycle(_COLOURS))
    _breaks: LineBreaks = field(default_factory=LineBreaks)
    _previews: Previews = field(default_factory=Previews)
    _last_stream: int = LogStream.LOG_STREAM_STDOUT

    def __post_init__(self) -> None:
        super().__init__()

    async def write(self, message: LogMessage) -> None:
        """Print a message, or buffer it if its line is incomplete."""
        if message.preview and not _output_of(message).isatty():
            return
        if self.style.flags.raw:
            self._out(message, self._breaks.before(message) + message.data)
        elif message.preview:
            _, buffered = self._parts.get((message.context.task_id, message.stream), (message, b""))
            author, details = await self._author(message.context)
            self._out(message, author + details + buffered + message.data)
        else:
            await super().write(message)

    def warn(self, text: str) -> None:
        """Print a warning, once."""
        if text not in self._warned:
            self._warned.add(text)
            sys.stdout.flush()
            echo(f"Warning: {text}", err=True)

    def flush(self) -> None:
        """Flush the output."""
        sys.stdout.buffer.flush()
        sys.stderr.buffer.flush()

    async def show_line(self, message: LogMessage, data: bytes) -> None:
        """Print a whole line; `message` is its first part."""
        if self.style.flags.form:
            record = {
                "Time": _stamp(message.timestamp),
                **await self._origin(message.context),
                "Stream": "stderr" if message.stream == LogStream.LOG_STREAM_STDERR else "stdout",
                "Message": data.removesuffix(b"\n").decode(errors="replace"),
            }
            sys.stdout.buffer.write(f"{json.dumps(record)}\n".encode())
            return
        author, details = await self._author(message.context)
        stamp = f"{_stamp(message.timestamp)} ".encode() if self.style.flags.timestamps else b""
        end = b"" if data.endswith(b"\n") else b"\n"
        self._out(message, stamp + author + details + data + end)

    def _out(self, message: LogMessage, data: bytes) -> None:
        if message.stream != self._last_stream:
            # Both streams may lead to one terminal or file, where the lines have to stay in order.
            self.flush()
            self._last_stream = message.stream
        _output_of(message).buffer.write(self._previews.remainder(message, data))

    async def _origin(self, context: LogContext) -> dict[str, object]:
        """The fields of a JSON record that all lines of one log share."""
        flags, key = self.style.flags, (context.node_id, context.task_id)
        if key not in self._origins:
            node = context.node_id if flags.no_resolve else await self._hostname(context.node_id)
            origin: dict[str, object] = {"Node": node, "ServiceID": context.service_id}
            if not flags.access:
                task = await self._task(context.task_id) if flags.details or not context.service_name else None
                name, slot = (
                    (task.service_annotations.name, task.slot) if task else (context.service_name, context.slot)
                )
                origin |= {"Service": name, "Slot": slot_name(slot), "TaskID": context.task_id}
                if flags.details:
                    origin["Details"] = details_of(task) if task else ""
            self._origins[key] = origin
        return self._origins[key]

    async def _author(self, context: LogContext) -> tuple[bytes, bytes]:
        """The prefix of a task's lines, and its details."""
        known = self._authors.get(context.task_id)
        if known is None:
            needs_task = not self.style.flags.access and (self.style.flags.details or not context.service_name)
            task = await self._task(context.task_id) if needs_task else None
            text = escaped(await self._name(context, task))
            if self.style.colour:
                text = f"\x1b[{next(self._colours)}m{text}\x1b[0m"
            details = f"{escaped(details_of(task))} " if self.style.flags.details and task is not None else ""
            known = self._authors[context.task_id] = text.encode(), details.encode()
        return known

    async def _name(self, context: LogContext, task: Task | None) -> str:
        style = self.style
        if style.flags.access:
            return f"{context.node_id if style.flags.no_resolve else await self._hostname(context.node_id)}    | "
        service, place, width = context.service_id, "", 0
        if task is not None or context.service_name:
            name, slot = (task.service_annotations.name, task.slot) if task else (context.service_name, context.slot)
            service = service if style.flags.no_resolve else name or service
            place, width = f".{slot_name(slot)}", style.slot_width - len(slot_name(slot))
        task_id = "" if style.flags.no_task_ids else f".{short_id(context.task_id, style.flags.no_trunc)}"
        node = context.node_id if style.flags.no_resolve else await self._hostname(context.node_id)
        return f"{service}{place}{task_id}@{node}{' ' * width}    | "

    async def _task(self, task_id: str) -> Task | None:
        import grpc

        from flota.v1.control_pb2 import GetTaskRequest

        try:
            return (await self.session.control.GetTask(GetTaskRequest(task_id=task_id))).task
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND or is_manager_lost(self.session, error):
                return None  # The task was removed, but its logs remain: use its id.
            raise

    async def _hostname(self, node_id: str) -> str:
        import grpc

        from flota.v1.control_pb2 import GetNodeRequest

        if node_id not in self._hostnames:
            name = ""
            try:
                node = (await self.session.control.GetNode(GetNodeRequest(node_id=node_id))).node
                name = node.description.hostname
            except grpc.aio.AioRpcError as error:
                if error.code() != grpc.StatusCode.NOT_FOUND and not is_manager_lost(self.session, error):
                    raise
            self._hostnames[node_id] = name or node_id
        return self._hostnames[node_id]


def _output_of(message: LogMessage) -> TextIO:
    return sys.stderr if message.stream == LogStream.LOG_STREAM_STDERR else sys.stdout


def details_of(task: Task) -> str:
    """Return the container's labels and environment variables selected by --log-opt labels=… and env=…."""
    options, container = task.spec.log_driver.options, task.spec.container
    environment = dict(variable.split("=", 1) for variable in container.env if "=" in variable)
    pairs = [
        f"{key}={values[key]}"
        for option, values in (("labels", container.labels), ("env", environment))
        for key in map(str.strip, options.get(option, "").split(","))
        if key in values
    ]
    return ",".join(sorted(pairs))


def _stamp(timestamp: Timestamp) -> str:
    moment = datetime.datetime.fromtimestamp(timestamp.seconds, datetime.UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{timestamp.nanos:09d}Z"
