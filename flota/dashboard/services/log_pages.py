"""Streams the logs of a service, a stack or a task. Searches run on the nodes and include removed tasks' logs.

Lines are sent as text, without terminal escape codes. A slow page applies backpressure all the way to the nodes.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import grpc
from aiohttp import web

from flota.base.background import cancel
from flota.base.wall_time import wall_time
from flota.client.logs import BatchSink, follow, select_by_name
from flota.client.text.summaries import display_name
from flota.dashboard.rendering.pages import (
    CLUSTER,
    VIEWS,
    browser_session_of,
    require,
    segment,
    session_of,
    show,
)
from flota.dashboard.rendering.streams import Tell, counted_stream, stream
from flota.dashboard.services import services
from flota.dashboard.state.periods import time_parameter
from flota.specs.logs.log_lines import Line, Source, source_of, sources_of, stamp
from flota.specs.logs.log_search import as_shown, set_search
from flota.specs.task_states import slot_name
from flota.v1.logs_pb2 import LogOptions, LogProgress, LogSelector, LogStream

routes = web.RouteTableDef()

# The number of buffered lines at which backpressure begins.
_MAX_WAITING = 500
# The characters of a line that the page shows.
_LONGEST = 4000
_TAIL = 100
_SINCE = {"15m": 900, "1h": 3600, "24h": 86400, "7d": 7 * 86400}
_MAX_NOTES = 100
_MAX_CHOICES = 30
# (time, task, node, stream, text, the number of characters that are cut off)
type _Row = tuple[float, str, str, str, str, int]


def plain(data: bytes) -> str:
    """A line as text, without escape codes, control characters and line end."""
    return as_shown(data).replace(b"\n", b"").decode(errors="replace")


class Reader(BatchSink):
    """Buffers the log lines for one page, and keeps the state of its log."""

    def __init__(self, names: Names, tail: int) -> None:
        """`tail` is the number of lines that were requested of each task; 0 = all."""
        super().__init__()
        self._task_names = names
        self._tail = tail
        self._counts = Counter[str]()
        self._lines: list[_Row] = []
        # The text so far of running tasks' slow lines, by task and stream.
        self._previews: dict[tuple[str, int], _Row] = {}
        self._notes: list[str] = []
        self.is_caught_up = False
        self.changed = asyncio.Event()
        self._has_space = asyncio.Event()
        self._has_space.set()

    async def show_lines(self, lines: Sequence[Line]) -> None:
        """Buffer lines for the page."""
        if not lines:
            return
        await self._has_space.wait()
        names = {source: self._task_names.of(source) for source in sources_of(lines)}
        for source, time, _, data in lines:
            kind, text = "err" if source.stream == LogStream.LOG_STREAM_STDERR else "out", plain(data)
            row = time / 1e9, *names[source], kind, text[:_LONGEST], max(0, len(text) - _LONGEST)
            if source.preview:
                self._previews[source.task_id, source.stream] = row
            else:
                self._previews.pop((source.task_id, source.stream), None)
                self._lines.append(row)
        if self._tail and not self.is_caught_up:
            self._counts.update(source.task_id for source in map(source_of, lines) if not source.preview)
        if len(self._lines) >= _MAX_WAITING:
            self._has_space.clear()
        self.changed.set()

    def warn(self, text: str) -> None:
        """Show a warning on the page."""
        self._notes = list(dict.fromkeys([*self._notes, text]))[:_MAX_NOTES]
        self.changed.set()

    def show_progress(self, progress: LogProgress) -> None:
        """Keep only the warnings that still hold."""
        self._notes = list(dict.fromkeys(progress.warnings))[:_MAX_NOTES]
        self.is_caught_up |= progress.caught_up
        self.changed.set()

    def take(self) -> dict[str, object]:
        """Return the log's state, and remove and return the buffered lines, which releases the backpressure."""
        lines, self._lines = self._lines, []
        self.changed.clear()
        self._has_space.set()
        reached_tail = self._tail if any(count >= self._tail for count in self._counts.values()) else 0
        state = {"notes": self._notes, "caughtUp": self.is_caught_up, "reachedTail": reached_tail}
        return {"lines": lines, "previews": list(self._previews.values()), **state}


class Names:
    """The current names of tasks and their nodes."""

    def __init__(self, request: web.Request) -> None:
        self._cluster = request.app[CLUSTER]

    def of_task(self, task_id: str) -> str:
        """Return the task's display name, or "" if the task is no longer in the store."""
        task = self._cluster.tables.tasks.get(task_id)
        return "" if task is None else display_name(task) if task.slot else task.service_annotations.name

    def of(self, source: Source) -> tuple[str, str]:
        """The names of a line's task and node."""
        archived = ".".join(filter(None, (source.service_name, slot_name(source.slot))))
        node = self._cluster.tables.nodes.get(source.node_id)
        hostname = node.description.hostname if node is not None else source.node_id[:12]
        return self.of_task(source.task_id) or archived or source.task_id[:12], hostname


@routes.get("/services/{name}/logs")
async def service_logs(request: web.Request) -> web.StreamResponse:
    """The log page, for all tasks or one of them; its lines come over a separate stream."""
    names, service = Names(request), services.find(request)
    require(request, browser_session_of(request).rights.read_logs(service.stack), f"read the logs of {service.name}")

    async def make() -> Mapping[str, Any]:
        task = request.query.get("task", "")
        name = names.of_task(task)
        return {"service": service, **_form_values(request.query), "task": name and task, "name": name}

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
    readable = (view for view in views if browser_session_of(request).rights.read_logs(view.stack))
    return list(dict.fromkeys(view.stack or view.name for view in readable))[:_MAX_CHOICES]


def _form_values(query: Mapping[str, str]) -> dict[str, Any]:
    """Return the initial values of the page's form. Raises HTTPBadRequest."""
    since = query["since"] if query.get("since") in _SINCE else time_parameter(query, "since")
    return {"q": query.get("q", ""), "since": since or "", "until": time_parameter(query, "until") or ""}


def _search_text(query: Mapping[str, str]) -> str:
    return query.get("q", "").strip()


def _options(query: Mapping[str, str], is_live: bool) -> LogOptions:
    """Read the search text and the period. Raises HTTPBadRequest."""
    now = int(wall_time())
    options = LogOptions(follow=is_live, previews=is_live, ignore_case=True)
    if text := _search_text(query):
        set_search(options, [text])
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
    elif is_live and not text:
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
    options.archived = bool(has_period or _search_text(query) or not selector.service_ids or not is_live)
    return selector if options.archived else LogSelector(service_ids=selector.service_ids), options


@routes.get("/lines")
async def lines(request: web.Request) -> web.StreamResponse:
    """Stream log lines over a WebSocket.

    Query parameters: `service` or `task` is an id, `name` is a stack or service name, `q` is a search text, and `since`
    is a time or a key of _SINCE, which counts back from `until`. A page that reconnects sends `after`. Times are Unix
    seconds.
    """
    selector, options = _subscription(request)
    reader = Reader(Names(request), options.tail)

    async def produce(tell: Tell) -> None:
        following = asyncio.create_task(follow(session_of(request), selector, options, reader))
        following.add_done_callback(lambda _: reader.changed.set())
        try:
            is_over = False
            while not is_over:
                await reader.changed.wait()
                # The last lines may arrive while the page is slow to take these.
                is_over = following.done()
                reader.is_caught_up |= is_over and not following.exception()
                await tell("lines", reader.take())
            await tell(*_ending(following))
        finally:
            await cancel(following)

    return await stream(request, browser_session_of(request).name, produce)


def _ending(following: asyncio.Task[None]) -> tuple[str, str]:
    """Return the name and text of the stream's final event. The event `lost` makes the page reconnect."""
    error = following.exception()
    if isinstance(error, grpc.aio.AioRpcError):
        return "lost" if error.code() == grpc.StatusCode.UNAVAILABLE else "end", error.details() or error.code().name
    return "end", str(error) if error is not None else "End of the log."


class _Download(BatchSink):
    """Writes whole lines to a response. The response begins with the first line, so an early error gets a page."""

    def __init__(self, request: web.Request, response: web.StreamResponse) -> None:
        super().__init__()
        self._request = request
        self._response = response
        self.warnings: list[str] = []

    async def show_lines(self, lines: Sequence[Line]) -> None:
        names = {source: "@".join(Names(self._request).of(source)) for source in sources_of(lines)}
        await self.send([f"{_json_time(time)} {names[source]} | {plain(data)}" for source, time, _, data in lines])

    def warn(self, text: str) -> None:
        self.warnings = [*self.warnings, text][:_MAX_NOTES]

    async def send(self, lines: Sequence[str]) -> None:
        if lines:
            await self._response.prepare(self._request)
            await self._response.write("\n".join([*lines, ""]).encode())


def _json_time(time: int) -> str:
    """Format a time as protobuf's JSON does, with 0, 3, 6 or 9 decimals."""
    text = stamp(time).decode().removesuffix("Z")
    return text.removesuffix("000").removesuffix("000").removesuffix(".000") + "Z"


@routes.get("/lines/download")
async def download(request: web.Request) -> web.StreamResponse:
    """Send all matching lines as a text file, followed by any warnings. The parameters are those of `lines`."""
    selector, options = _subscription(request, is_live=False)
    name = selector.service_name or selector.stack or next(iter(selector.task_ids), "")
    if not name:
        raise web.HTTPBadRequest(text="Enter the name of a stack or service.")
    response = web.StreamResponse()
    with counted_stream(browser_session_of(request).name):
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
        await file.send([f"Warning: {plain(warning.encode())}" for warning in file.warnings])
    return response
