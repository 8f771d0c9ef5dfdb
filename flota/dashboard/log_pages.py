"""Streams the logs of a service, a stack or a task. Searches run on the nodes and include removed tasks' logs.

Lines are sent as text, without terminal escape codes. A slow page applies backpressure all the way to the nodes.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from typing import Any

import grpc
from aiohttp import web

from flota.base.wall_time import wall_time
from flota.client.formatting import seconds_of
from flota.client.logs import LineSink, follow, select_by_name
from flota.client.summaries import display_name
from flota.dashboard import services
from flota.dashboard.pages import CLUSTER, VIEWS, browser_session_of, open_stream, segment, session_of, show, tell
from flota.dashboard.periods import time_parameter
from flota.model.task_states import slot_name
from flota.v1.logs_pb2 import LogContext, LogMessage, LogOptions, LogSelector, LogStream

routes = web.RouteTableDef()

# The number of buffered lines at which backpressure begins.
_MAX_WAITING = 500
_LONGEST = 4000
_TAIL = 100
_SINCE = {"15m": 900, "1h": 3600, "24h": 86400, "7d": 7 * 86400}
_MAX_NOTES = 100
_MAX_CHOICES = 30
_CODES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\-_])|[\x00-\x08\x0b-\x1f\x7f]")


def plain(data: bytes) -> str:
    """A line as text, without escape codes, control characters and line end."""
    return _CODES.sub("", data[: 4 * _LONGEST].decode("utf-8", "replace"))[:_LONGEST].rstrip("\n")


class Reader(LineSink):
    """Buffers the log lines for one page."""

    def __init__(self, names: Names) -> None:
        super().__init__()
        self._task_names = names
        self.lines: list[tuple[float, str, str, str, str]] = []
        self.notes: list[str] = []
        self.changed = asyncio.Event()
        self._has_space = asyncio.Event()
        self._has_space.set()

    async def show_line(self, message: LogMessage, data: bytes) -> None:
        """Buffer a line for the page."""
        await self._has_space.wait()
        context = message.context
        task, node = self._task_names.of(context)
        stream = "err" if message.stream == LogStream.LOG_STREAM_STDERR else "out"
        self.lines.append((seconds_of(message.timestamp), task, node, stream, plain(data)))
        if len(self.lines) >= _MAX_WAITING:
            self._has_space.clear()
            self.changed.set()

    def warn(self, text: str) -> None:
        """Show a warning on the page."""
        self.notes = [*self.notes, text][:_MAX_NOTES]
        self.changed.set()

    def flush(self) -> None:
        """Send the buffered lines."""
        if self.lines:
            self.changed.set()

    def take(self) -> tuple[list[tuple[float, str, str, str, str]], list[str]]:
        """Return and clear the buffered lines and warnings, which releases the backpressure."""
        lines, notes = self.lines, self.notes
        self.lines, self.notes = [], []
        self.changed.clear()
        self._has_space.set()
        return lines, notes


class Names:
    """The current names of tasks and their nodes."""

    def __init__(self, request: web.Request) -> None:
        self._cluster = request.app[CLUSTER]

    def of_task(self, task_id: str) -> str:
        """Return the task's display name, or "" if the task is no longer in the store."""
        task = self._cluster.tables.tasks.get(task_id)
        return "" if task is None else display_name(task) if task.slot else task.service_annotations.name

    def of(self, context: LogContext) -> tuple[str, str]:
        """The names of a line's task and node."""
        archived = ".".join(filter(None, (context.service_name, slot_name(context.slot))))
        node = self._cluster.tables.nodes.get(context.node_id)
        hostname = node.description.hostname if node is not None else context.node_id[:12]
        return self.of_task(context.task_id) or archived or context.task_id[:12], hostname


@routes.get("/services/{name}/logs")
async def service_logs(request: web.Request) -> web.StreamResponse:
    """The log page, for all tasks or one of them; its lines come over a separate stream."""
    names = Names(request)

    async def make() -> Mapping[str, Any]:
        task = request.query.get("task", "")
        name = names.of_task(task)
        return {"service": services.find(request), **_form_values(request.query), "task": name and task, "name": name}

    # No live updates: browsers open only six connections per host, and the log stream already uses one.
    return await show(request, "logs.html", make, live=False)


@routes.get("/logs")
async def logs_by_name(request: web.Request) -> web.StreamResponse:
    """The log page for the name of a stack or service, which need not exist any more."""

    async def make() -> Mapping[str, Any]:
        name = request.query.get("name", "")
        choices = [] if name else _choices(request)
        return {"service": None, **_form_values(request.query), "task": "", "name": name, "choices": choices}

    return await show(request, "logs.html", make, live=False)


def _choices(request: web.Request) -> list[str]:
    """Return the stacks and standalone services to offer when a link names none, as that of a node's problem."""
    views = request.app[VIEWS].services(request.app[CLUSTER].tables)
    ordered = browser_session_of(request).rights.own_first(views, lambda view: view.stack)
    return list(dict.fromkeys(view.stack or view.name for view in ordered))[:_MAX_CHOICES]


def _form_values(query: Mapping[str, str]) -> dict[str, Any]:
    """Return the initial values of the page's form. Raises HTTPBadRequest."""
    since = query["since"] if query.get("since") in _SINCE else time_parameter(query, "since")
    return {"q": query.get("q", ""), "since": since or "", "until": time_parameter(query, "until") or ""}


def _options(query: Mapping[str, str], is_live: bool) -> LogOptions:
    """Read the search text and the period. Raises HTTPBadRequest."""
    now = int(wall_time())
    options = LogOptions(follow=is_live, text=query.get("q", "").strip(), ignore_case=True)
    until = time_parameter(query, "until")
    if until is not None:
        options.until.FromSeconds(until)
        options.follow = is_live and until > now
        options.tail_in_range = True
    if re.fullmatch(r"[0-9]{1,11}", query.get("after", "")):
        options.since.FromSeconds(int(query["after"]))
    elif query.get("since") in _SINCE:
        options.since.FromSeconds(min(now, until or now) - _SINCE[query["since"]])
    elif (since := time_parameter(query, "since")) is not None:
        options.since.FromSeconds(since)
    elif is_live and not options.text:
        options.tail = _TAIL
    return options


def _subscription(request: web.Request, *, is_live: bool = True) -> tuple[LogSelector, LogOptions]:
    query, services = request.query, request.app[CLUSTER].tables.services
    options = _options(query, is_live)
    if query.get("task"):
        task = request.app[CLUSTER].tables.task_named(query["task"])
        return LogSelector(task_ids=[task.id if task else query["task"]]), options
    if (service := services.get(query.get("service", ""))) is not None:
        selector = LogSelector(service_ids=[service.id], service_name=service.spec.annotations.name)
    elif query.get("service"):
        selector = LogSelector(service_ids=[query["service"]])
    else:
        selector = select_by_name(query.get("name", ""), services.values())
    # To tail an existing service, its current tasks suffice. Other queries also need the logs of removed tasks.
    has_period = query.get("since") or query.get("until")
    options.archived = bool(has_period or options.text or not selector.service_ids or not is_live)
    return selector if options.archived else LogSelector(service_ids=selector.service_ids), options


@routes.get("/lines")
async def lines(request: web.Request) -> web.StreamResponse:
    """Stream log lines as server-sent events.

    Query parameters: `service` or `task` is an id, `name` is a stack or service name, `q` is a search text, and `since`
    is a time or a key of _SINCE, which counts back from `until`. A page that reconnects sends `after`. Times are Unix
    seconds.
    """
    selector, options = _subscription(request)
    reader = Reader(Names(request))
    with open_stream(request) as response:
        await response.prepare(request)
        following = asyncio.create_task(follow(session_of(request), selector, options, reader))
        following.add_done_callback(lambda _: reader.changed.set())
        try:
            while True:
                try:
                    await asyncio.wait_for(reader.changed.wait(), 15)
                except TimeoutError:
                    await response.write(b": here\n\n")
                    continue
                new, notes = reader.take()
                if new or notes:
                    await tell(response, "lines", {"lines": new, "notes": notes})
                if following.done():
                    await tell(response, *_ending(following))
                    return response
        finally:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)
    return response


def _ending(following: asyncio.Task[None]) -> tuple[str, str]:
    """Return the name and text of the stream's final event. The event `lost` makes the page reconnect."""
    error = following.exception()
    if isinstance(error, grpc.aio.AioRpcError):
        return "lost" if error.code() == grpc.StatusCode.UNAVAILABLE else "end", error.details() or error.code().name
    return "end", str(error) if error is not None else "End of the log."


class _Download(LineSink):
    """Writes whole lines to a response. The response begins with the first line, so an early error gets a page."""

    def __init__(self, request: web.Request, response: web.StreamResponse) -> None:
        super().__init__()
        self._request = request
        self._response = response
        self.warnings: list[str] = []

    async def show_line(self, message: LogMessage, data: bytes) -> None:
        task, node = Names(self._request).of(message.context)
        await self.send(f"{message.timestamp.ToJsonString()} {task}@{node} | {data.decode(errors='replace')}")

    def warn(self, text: str) -> None:
        self.warnings = [*self.warnings, text][:_MAX_NOTES]

    async def send(self, line: str) -> None:
        await self._response.prepare(self._request)
        await self._response.write(_CODES.sub("", line).rstrip("\n").encode() + b"\n")


@routes.get("/lines/download")
async def download(request: web.Request) -> web.StreamResponse:
    """Send all matching lines as a text file, followed by any warnings. The parameters are those of `lines`."""
    selector, options = _subscription(request, is_live=False)
    name = selector.service_name or selector.stack or next(iter(selector.task_ids), "")
    if not name:
        raise web.HTTPBadRequest(text="Enter the name of a stack or service.")
    with open_stream(request) as response:
        response.headers["Content-Type"] = "text/plain; charset=utf-8"
        response.headers["Content-Disposition"] = f'attachment; filename="{segment(name)}.log"'
        file = _Download(request, response)
        try:
            await follow(session_of(request), selector, options, file)
        except grpc.aio.AioRpcError as error:
            if response.prepared:
                file.warnings.append(f"the log is incomplete: {error.details()}")
            elif error.code() == grpc.StatusCode.NOT_FOUND:
                raise web.HTTPNotFound(text=f"No node has logs of {name}.") from None
            else:
                raise
        for warning in file.warnings:
            await file.send(f"Warning: {warning}")
    return response
