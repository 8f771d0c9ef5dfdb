"""The history page: the problems, the slowest services and the events of the last week, or of one period."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import grpc
from aiohttp import web

from flota.dashboard.overview.overview import EventLine, EventSubjects, counted, tell
from flota.dashboard.rendering.charts import Chart, latencies, latency_chart
from flota.dashboard.rendering.listing import Listing, Status
from flota.dashboard.rendering.pages import CLUSTER, FIGURES, browser_session_of, segment, session_of, show
from flota.dashboard.state.periods import Period, period_of, query_around
from flota.specs.messages.problems import HISTORY_SECONDS, severity_word
from flota.specs.nodes.node_names import node_name
from flota.v1.control_pb2 import EventsRequest
from flota.v1.problems_pb2 import ListPastProblemsRequest, PastProblem

routes = web.RouteTableDef()

_MAX_ROWS = 200
_SLOWEST_SERVICES = 3
_CALL_SECONDS = 20.0


class HistoryRow(NamedTuple):
    """A past problem, with the links to its time by their labels."""

    entry: PastProblem
    severity: Status
    links: dict[str, str]


@routes.get("/history")
async def history(request: web.Request) -> web.StreamResponse:
    """Render the history. A part that the managers cannot provide shows the reason, and leaves the others intact."""

    async def make() -> Mapping[str, Any]:
        period = period_of(request.query, default=HISTORY_SECONDS)
        problems, problems_error = await _problems(request, period)
        events, events_error = await _events(request, period)
        listing = Listing(
            request.query,
            _rows(request, problems),
            {
                "Start": lambda row: row.entry.start.seconds,
                "Severity": lambda row: row.severity,
                "Problem": lambda row: " ".join([row.entry.code, row.entry.cause, *row.entry.texts]),
            },
        )
        return {
            "period": period,
            "listing": listing,
            "problems_error": problems_error,
            "events": events,
            "events_error": events_error,
            "charts": await _slowest_services(request, period),
            "limit": _MAX_ROWS,
        }

    return await show(request, "history.html", make, live=False)


def _bounds(period: Period) -> dict[str, Any]:
    """Return the period as the fields of a request."""
    since = {"since": {"seconds": int(period.since)}}
    return since if period.range is not None else since | {"until": {"seconds": int(period.until) + 1}}


async def _problems(request: web.Request, period: Period) -> tuple[Sequence[PastProblem], str]:
    """Return the period's problems, newest first, or the reason why they are unknown."""
    control = session_of(request).control
    try:
        answer = await control.ListPastProblems(ListPastProblemsRequest(**_bounds(period)), timeout=_CALL_SECONDS)
    except grpc.aio.AioRpcError as error:
        return [], _reason(error)
    return answer.problems[::-1], ""


async def _events(request: web.Request, period: Period) -> tuple[list[tuple[EventLine, int]], str]:
    """Return the period's events with their counts, newest first, or the reason why they are unknown."""
    stream = session_of(request).control.Events(EventsRequest(**_bounds(period)), timeout=_CALL_SECONDS)
    try:
        events = [event async for event in stream]
    except grpc.aio.AioRpcError as error:
        return [], _reason(error)
    finally:
        stream.cancel()
    lines, subjects = [], EventSubjects(request, events)
    for event in reversed(events):
        node = event.attributes.get("node")
        if line := tell(event, [node] if node else [], subjects):
            lines.append((line, 1))
    return lines if len(lines) <= _MAX_ROWS else counted(events, subjects), ""


def _reason(error: grpc.aio.AioRpcError) -> str:
    return error.details() or error.code().name


def _rows(request: web.Request, problems: Sequence[PastProblem]) -> list[HistoryRow]:
    tables = request.app[CLUSTER].tables
    with_charts = {("service", service.spec.annotations.name) for service in tables.services.values()}
    with_charts |= {("node", node_name(node)) for node in tables.nodes.values()}
    rows = []
    for entry in problems:
        query = query_around(entry.start.seconds, entry.end.seconds if entry.HasField("end") else None)
        log_source = entry.name if entry.kind in ("service", "stack") else entry.stack
        page = f"/{entry.kind}s/{segment(entry.name)}" if (entry.kind, entry.name) in with_charts else "/"
        links = {
            "Events": f"/history?{query}#events",
            "Logs": f"/logs?name={segment(log_source)}&{query}",
            "Charts": f"{page}?{query}#charts",
        }
        if log_source and not browser_session_of(request).rights.read_logs(entry.stack):
            del links["Logs"]
        severity = severity_word(entry)
        rows.append(HistoryRow(entry, Status("bad" if severity == "critical" else "busy", severity), links))
    return rows


async def _slowest_services(request: web.Request, period: Period) -> list[Chart]:
    """Return the latency charts of the services whose latency varied most. Slow responses raise no problem."""
    figures = request.app[FIGURES]
    spreads = []
    for service in list(request.app[CLUSTER].tables.services.values()):
        if values := [value for _, value in latencies(figures.requests(service.id, period))]:
            spreads.append((max(values) - min(values), service.spec.annotations.name, service.id))
        await asyncio.sleep(0)
    return [
        replace(latency_chart(figures.requests(id, period), period), title=name, page=f"/services/{name}")
        for _, name, id in sorted(spreads, reverse=True)[:_SLOWEST_SERVICES]
    ]
