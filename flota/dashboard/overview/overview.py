"""The overview page (the cluster's health, a map of its nodes, recent events), and the search."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from aiohttp import web

from flota.client.text.formatting import natural, seconds_of
from flota.client.text.summaries import display_name
from flota.dashboard.access.rights import Rights
from flota.dashboard.overview.headline import summarize
from flota.dashboard.rendering.charts import charts
from flota.dashboard.rendering.pages import (
    CLUSTER,
    FIGURES,
    TEMPLATES,
    VIEWS,
    browser_session_of,
    links_of,
    segment,
    show,
)
from flota.dashboard.rendering.problems import problem_list, visible_problems
from flota.dashboard.stacks.stack_details import stacks_with_objects
from flota.dashboard.state.cluster import Tables
from flota.dashboard.state.periods import period_of
from flota.dashboard.state.usage_history import ALL
from flota.dashboard.state.view_models import NodeView, ServiceView, urgent_first
from flota.specs.messages.wording import brief
from flota.specs.nodes.node_names import node_name
from flota.specs.stacks.stack_records import is_record
from flota.specs.task_states import is_wanted
from flota.v1.store_pb2 import SwarmEvent

routes = web.RouteTableDef()

# Above this many tasks or nodes, each node is drawn as a bar instead of one cell per task.
_MAX_CELLS = 1500
_MAX_TILES = 120
_MAX_EVENTS = 8
_MAX_FOUND = 30
# The task styles, in the left-to-right order of a bar's segments.
STYLES = ("ok", "new", "old", "unready", "starting", "waiting", "bad", "silent", "leaving", "done")


@routes.get("/")
async def overview(request: web.Request) -> web.StreamResponse:
    """The overview page."""
    app = request.app

    async def make() -> Mapping[str, Any]:
        period = period_of(request.query)
        tables, rights = app[CLUSTER].tables, browser_session_of(request).rights
        services = urgent_first(app[VIEWS].services(tables))
        nodes = app[VIEWS].nodes(tables)
        return {
            "summary": summarize(services, nodes, visible_problems(request)),
            "problems": problem_list(request, lambda _: True),
            "services": rights.own_first(services, lambda each: each.stack),
            "own": [
                (name, [each for each in services if each.stack == name])
                for name in rights.own_stacks(each.stack for each in services)
            ],
            "nodes": nodes,
            "waiting": [cell for service in services for cell in service.cells if not cell.node],
            "small": needs_compact_layout(nodes),
            "bars": bars,
            "charts": charts(app[FIGURES].points(ALL, period), period),
            "period": period,
            "events": counted(app[CLUSTER].events, EventSubjects(request, app[CLUSTER].events))[:_MAX_EVENTS],
        }

    return await show(request, "overview.html", make)


def needs_compact_layout(nodes: list[NodeView]) -> bool:
    """Whether the overview needs its compact layout, because there are too many nodes or tasks for one cell each."""
    return len(nodes) > _MAX_TILES or sum(len(node.cells) for node in nodes) > _MAX_CELLS


class Bar(NamedTuple):
    """A segment of a bar: start and length in percent."""

    style: str
    start: float
    length: float


def bars(node: NodeView, most: int) -> list[Bar]:
    """A node's tasks as segments, where `most` tasks fill the whole width."""
    counts = Counter(cell.style for cell in node.cells)
    made, start = [], 0.0
    for style in STYLES:
        if counts[style]:
            length = round(100 * counts[style] / max(1, most), 1)
            made.append(Bar(style, round(start, 1), length))
            start += length
    return made


class EventLine(NamedTuple):
    """An event as text."""

    tone: str
    what: str
    text: str
    link: str
    at: float
    stack: str = ""


_TONES = {"failed": "bad", "rejected": "bad", "orphaned": "bad", "running": "ok", "remove": "off"}
_UPDATES = {
    "updating": "is being updated",
    "completed": "is updated",
    "paused": "has stopped its update",
    "rollback_started": "is being rolled back",
    "rollback_completed": "was rolled back",
    "rollback_paused": "has paused its rollback",
}
_VERBS = {"create": "was created", "remove": "was removed", "running": "started", "complete": "completed"}


class EventSubjects:
    """The names and pages of the objects of some events."""

    def __init__(self, request: web.Request, events: Iterable[SwarmEvent]) -> None:
        self._links, self._nodes = links_of(request), request.app[CLUSTER].tables.nodes
        # A node joins before it reports its hostname, so only its later events have that.
        self._names = {one.id: name for one in events if one.kind == "node" and (name := one.attributes.get("name"))}

    def name(self, event: SwarmEvent) -> str:
        if name := event.attributes.get("name") or self._names.get(event.id):
            return name
        return node_name(self._nodes[event.id]) if event.id in self._nodes else event.id[:12]

    def link(self, event: SwarmEvent) -> str:
        """Return the page of a node, service or task. A removed task is represented by its service."""
        if event.kind == "node":
            return self._links.node(event.id)
        service = event.attributes.get("service" if event.kind == "task" else "name", "")
        return self._links.task(event.id) or self._links.service(service)


def counted(events: Sequence[SwarmEvent], subjects: EventSubjects) -> list[tuple[EventLine, int]]:
    """Return the newest line of each repeated event with its count, newest first."""
    repeats: dict[tuple[str, str], list[SwarmEvent]] = {}
    for event in reversed(events):
        # A task that keeps failing moves from node to node.
        if line := tell(event, (), subjects):
            repeats.setdefault((line.what, line.text), []).append(event)
    lines = []
    for alike in repeats.values():
        if line := tell(alike[0], sorted({event.attributes.get("node", "") for event in alike} - {""}), subjects):
            lines.append((line, len(alike)))
    return lines


def tell(event: SwarmEvent, nodes: Sequence[str], subjects: EventSubjects) -> EventLine | None:
    """One line for an event that happened on `nodes`; None for events that the page omits."""
    attributes = event.attributes
    name, link = subjects.name(event), subjects.link(event)
    at, stack = seconds_of(event.at), attributes.get("stack", "")
    if event.kind == "task":
        if event.action in ("shutdown", "create", "remove"):
            return None
        reason = attributes.get("error", "") or (
            attributes.get("exitCode", "") and f"exit code {attributes['exitCode']}"
        )
        text = _VERBS.get(event.action, event.action)
        if nodes:
            text += f" on {len(nodes)} nodes" if nodes[2:] else f" on {' and '.join(nodes)}"
        if reason:
            text += f": {brief(reason)}"
        name = name.removesuffix(f".{event.id}")
        return EventLine(_TONES.get(event.action, ""), name, text, link, at, stack)
    if event.kind == "backup":
        text = {"complete": "is backed up", "overdue": "has an overdue backup"}.get(event.action, "was not backed up")
        return EventLine("ok" if event.action == "complete" else "bad", name, text, "/resources/backups", at)
    if event.kind not in ("service", "node"):
        return None
    state = attributes.get("updatestate.new", "")
    changes = [_UPDATES.get(state, f"update {state}")] if state else []
    changes += [
        f"{key.removesuffix('.new')} {attributes.get(key.replace('.new', '.old'), '')} → {value}".replace("  ", " ")
        for key, value in sorted(attributes.items())
        if key.endswith(".new") and not key.startswith("updatestate")
    ]
    changes += [
        f"run {value} {key.removeprefix('run.').replace('_', ' ')}"
        for key, value in sorted(attributes.items())
        if key.startswith("run.") and key not in ("run.started", "run.succeeded", "run.reason")
    ]
    if event.action == "update" and not changes:
        return None
    if (event.kind, event.action) == ("node", "create"):
        changes = ["joined"]
    text = ", ".join(changes) if changes else _VERBS.get(event.action, event.action)
    tone = "bad" if attributes.get("state.new") == "down" else _TONES.get(event.action, "")
    return EventLine(tone, name, brief(text), link, at, stack)


# --- search -----------------------------------------------------------------------------------------------------------


class Found(NamedTuple):
    """A search result."""

    kind: str
    name: str
    note: str
    link: str


@routes.get("/search")
async def search(request: web.Request) -> web.StreamResponse:
    """The search results, as a list for the search box."""
    # Strip the scheme from a pasted URL.
    words = [word.rpartition("://")[2].rstrip("/") or word for word in request.query.get("q", "").lower().split()]
    app = request.app
    services = app[VIEWS].services(app[CLUSTER].tables)
    nodes = app[VIEWS].nodes(app[CLUSTER].tables)
    found = find(words, app[CLUSTER].tables, services, nodes, browser_session_of(request).rights)
    text = app[TEMPLATES].get_template("found.html").render(found=found[:_MAX_FOUND], more=len(found) - _MAX_FOUND)
    return web.Response(text=text, content_type="text/html")


def find(
    words: list[str], tables: Tables, services: list[ServiceView], nodes: list[NodeView], rights: Rights
) -> list[Found]:
    """Return the objects that match all words. Names that begin with the first word are sorted first."""
    stacks = sorted({service.stack for service in services if service.stack} | stacks_with_objects(tables), key=natural)
    all_of_them = [
        *(Found("Service", each.name, each.words, f"/services/{each.name}") for each in services),
        *(
            Found("Logs", f"{each.name} logs", "", f"/services/{each.name}/logs")
            for each in services
            if words and rights.read_logs(each.stack)
        ),
        *(Found("Route", route, each.name, f"/services/{each.name}") for each in services for route in each.routes),
        *(Found("Stack", name, "", f"/stacks/{segment(name)}") for name in stacks),
        *(Found("Node", each.name, each.words, f"/nodes/{each.id}") for each in nodes),
    ]
    if words:
        all_of_them += [
            Found("Task", display_name(task), task.id[:12], f"/tasks/{task.id}")
            for task in tables.tasks.values()
            if is_wanted(task)
        ]
        for kind, objects in (("Secret", tables.secrets), ("Config", tables.configs), ("Network", tables.networks)):
            all_of_them += [
                Found(kind, obj.spec.annotations.name, "", f"/resources/{kind.lower()}s")
                for obj in objects.values()
                if kind != "Config" or not is_record(obj)  # type: ignore[arg-type]
            ]
    matching = [one for one in all_of_them if all(word in f"{one.name} {one.note}".lower() for word in words)]
    first = words[0] if words else ""
    if not matching and len(words) == 1 and (named := tables.task_named(first)):
        return [Found("Task", display_name(named), named.id[:12], f"/tasks/{named.id}")]
    return sorted(matching, key=lambda one: not one.name.lower().startswith(first))
