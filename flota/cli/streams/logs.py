"""Prints logs with the task of each line, in order, also across a change of leader.

Lines go to the stream that the container wrote to: standard output or standard error. JSON goes to standard output.
"""

import itertools
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TextIO

lazy import grpc

from flota.client.logs import BatchSink
from flota.client.reconnect import is_manager_lost
from flota.client.text.formatting import short_id
from flota.specs.logs.line_breaks import LineBreaks, Previews
from flota.specs.logs.log_lines import Line, Source, source_of, sources_of, stamp
from flota.specs.task_states import slot_name
from flota.terminal.output.screen import echo, escaped
from flota.v1.logs_pb2 import LogStream
lazy from flota.cli.arguments.log_options import LogFlags
lazy from flota.terminal.session import Session
lazy from flota.v1.control_pb2 import GetNodeRequest, GetTaskRequest
lazy from flota.v1.objects_pb2 import Task

_COLOURS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)


@dataclass(frozen=True)
class Style:
    """Formatting options."""

    flags: LogFlags
    colour: bool = False
    # Width of the service's slot numbers.
    slot_width: int = 1


@dataclass
class Writer(BatchSink):
    """Prints logs as whole lines, buffering partial ones."""

    session: Session
    style: Style
    _prefixes: dict[str, bytes] = field(default_factory=dict)
    _origins: dict[tuple[str, str], dict[str, object]] = field(default_factory=dict)
    _hostnames: dict[str, str] = field(default_factory=dict)
    _warned: set[str] = field(default_factory=set)
    _colours: itertools.cycle[int] = field(default_factory=lambda: itertools.cycle(_COLOURS))
    _breaks: LineBreaks = field(default_factory=LineBreaks)
    _previews: Previews = field(default_factory=Previews)
    _last_stream: int = LogStream.LOG_STREAM_STDOUT

    def __post_init__(self) -> None:
        super().__init__()

    async def write(self, lines: Sequence[Line]) -> None:
        """Print lines, and buffer those that are incomplete."""
        if hidden := {
            source for source in sources_of(lines) if source.preview and not _output_of(source.stream).isatty()
        }:
            lines = [line for line in lines if source_of(line) not in hidden]
        if self.style.flags.raw:
            self._out([(source, self._breaks.before(source) + data) for source, _, _, data in lines])
        else:
            await super().write(lines)

    def warn(self, text: str) -> None:
        """Print a warning, once."""
        if text not in self._warned:
            self._warned.add(text)
            sys.stdout.flush()
            echo(f"Warning: {text}", err=True)

    def flush(self) -> None:
        sys.stdout.buffer.flush()
        sys.stderr.buffer.flush()

    async def show_lines(self, lines: Sequence[Line]) -> None:
        """Print whole lines and previews."""
        if self.style.flags.form:
            await self._show_records(lines)
            return
        prefixes = {source: await self._prefix(source) for source in sources_of(lines)}
        has_timestamps = self.style.flags.timestamps
        texts = []
        for source, time, _, data in lines:
            text = prefixes[source] + data
            if has_timestamps:
                text = b"%b %b" % (stamp(time), text)
            texts.append((source, text if data[-1:] == b"\n" or source.preview else text + b"\n"))
        self._out(texts)

    async def _show_records(self, lines: Sequence[Line]) -> None:
        origins = {source: await self._origin(source) for source in sources_of(lines)}
        for source, time, _, data in lines:
            record = {
                "Time": stamp(time).decode(),
                **origins[source],
                "Stream": "stderr" if source.stream == LogStream.LOG_STREAM_STDERR else "stdout",
                "Message": data.removesuffix(b"\n").decode(errors="replace"),
            }
            sys.stdout.buffer.write(f"{json.dumps(record)}\n".encode())

    def _out(self, texts: Sequence[tuple[Source, bytes]]) -> None:
        remainder = self._previews.remainder
        for stream, run in itertools.groupby(texts, lambda text: text[0].stream):
            if stream != self._last_stream:
                # Both streams may lead to one terminal or file, where the lines have to stay in order.
                self.flush()
                self._last_stream = stream
            _output_of(stream).buffer.write(b"".join(itertools.starmap(remainder, run)))

    async def _origin(self, source: Source) -> dict[str, object]:
        """The fields of a JSON record that all lines of one log share."""
        flags, key = self.style.flags, (source.node_id, source.task_id)
        if key not in self._origins:
            node = source.node_id if flags.no_resolve else await self._hostname(source.node_id)
            origin: dict[str, object] = {"Node": node, "ServiceID": source.service_id}
            if not flags.access:
                task = await self._task(source.task_id) if flags.details or not source.service_name else None
                name, slot = (task.service_annotations.name, task.slot) if task else (source.service_name, source.slot)
                origin |= {"Service": name, "Slot": slot_name(slot), "TaskID": source.task_id}
                if flags.details:
                    origin["Details"] = details_of(task) if task else ""
            self._origins[key] = origin
        return self._origins[key]

    async def _prefix(self, source: Source) -> bytes:
        """The prefix of a task's lines, with its details."""
        known = self._prefixes.get(source.task_id)
        if known is None:
            needs_task = not self.style.flags.access and (self.style.flags.details or not source.service_name)
            task = await self._task(source.task_id) if needs_task else None
            text = escaped(await self._name(source, task))
            if self.style.colour:
                text = f"\x1b[{next(self._colours)}m{text}\x1b[0m"
            details = f"{escaped(details_of(task))} " if self.style.flags.details and task is not None else ""
            known = self._prefixes[source.task_id] = (text + details).encode()
        return known

    async def _name(self, source: Source, task: Task | None) -> str:
        style = self.style
        if style.flags.access:
            return f"{source.node_id if style.flags.no_resolve else await self._hostname(source.node_id)}    | "
        service, place, width = source.service_id, "", 0
        if task is not None or source.service_name:
            name, slot = (task.service_annotations.name, task.slot) if task else (source.service_name, source.slot)
            service = service if style.flags.no_resolve else name or service
            place, width = f".{slot_name(slot)}", style.slot_width - len(slot_name(slot))
        task_id = "" if style.flags.no_task_ids else f".{short_id(source.task_id, style.flags.no_trunc)}"
        node = source.node_id if style.flags.no_resolve else await self._hostname(source.node_id)
        return f"{service}{place}{task_id}@{node}{' ' * width}    | "

    async def _task(self, task_id: str) -> Task | None:
        try:
            return (await self.session.control.GetTask(GetTaskRequest(task_id=task_id))).task
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND or is_manager_lost(self.session, error):
                return None  # The task was removed, but its logs remain: use its id.
            raise

    async def _hostname(self, node_id: str) -> str:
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


def _output_of(stream: int) -> TextIO:
    return sys.stderr if stream == LogStream.LOG_STREAM_STDERR else sys.stdout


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
