"""View models of the pages, computed from the cluster's objects. Pure; produces display texts, but no markup.

Only a problem in the leader's list makes a service or node red. Without one, amber marks work in progress.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from flota.client.text.formatting import natural, seconds_of, short_image
from flota.client.text.summaries import display_name, mode_words, ports_text, waiting_note
from flota.dashboard.page_wording import for_page
from flota.dashboard.state.tones import RANKS, status_with
from flota.specs.docker_api.values import word
from flota.specs.messages.diagnostics import quoting, read_field
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.specs.messages.wording import brief
from flota.specs.rollout import slots, updates
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.rollout.status import evaluate
from flota.specs.routing.reverse_proxy import place_of
from flota.specs.services.schedules import FAILURES, last_result, state_word
from flota.specs.services.service_tasks import at_rest, has_done_its_work, is_asleep, is_job, is_outdated, is_scheduled
from flota.specs.task_states import is_one_off, is_presumed_lost, is_release, is_terminal
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Node, Service, Task, VolumeHome
from flota.v1.problems_pb2 import Problem
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.types_pb2 import (
    NodeAvailability,
    NodePressure,
    NodeRole,
    NodeState,
    RolloutCause,
    TaskState,
)

if TYPE_CHECKING:
    from flota.dashboard.state.cluster import Tables

# Number of colours for services (defined in assets/flota.css).
HUES = 10
# Seconds for which a failure is shown.
FRESH_SECONDS = 900.0
# Cached: looking up an enum's name takes a microsecond, and there may be 20,000 tasks.
_RUNNING, _COMPLETE = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
_FAILED = (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED, TaskState.TASK_STATE_ORPHANED)
_DOWN = NodeState.NODE_STATE_DOWN


@dataclass(frozen=True)
class Cell:
    """One task in the view of a node or service."""

    id: str
    name: str
    # One of: ok, new (has the updated spec), old (awaits replacement), waiting, starting, unready, bad, leaving, done,
    # silent (on a node that is down).
    style: str
    state: str
    hue: int
    service: str
    stack: str
    node: str
    note: str
    # Unix time of the task's last state change, or of the node's last heartbeat if the node is unreachable.
    since: float
    wanted: bool


@dataclass(frozen=True)
class ServiceView:
    """One service."""

    id: str
    name: str
    stack: str
    mode: str
    image: str
    ports: str
    done: int
    wanted: int
    # ok, busy, bad or off
    tone: str
    # A short status text.
    words: str
    # The dependency that the service waits for, if any.
    waits_for: str
    updating: bool
    # Number of updated tasks during an update.
    updated: int
    hue: int
    cells: tuple[Cell, ...]
    ready: int = 0
    # The hosts and paths of the service's routes.
    routes: tuple[str, ...] = ()
    # True if a task has failed or was rejected, and the service is not waiting for placement or a dependency.
    has_crashed: bool = False
    is_scheduled: bool = False
    # Stopped or asleep.
    is_idle: bool = False
    # Tasks are being started or replaced.
    is_changing: bool = False


@dataclass(frozen=True)
class NodeView:
    """One node and its tasks."""

    id: str
    name: str
    address: str
    role: str
    leader: bool
    # ok, busy (paused, drained), bad
    tone: str
    words: str
    cpu: int | None
    memory: int | None
    disk: int | None
    labels: tuple[tuple[str, str], ...]
    version: str
    availability: str
    cells: tuple[Cell, ...]
    is_down: bool = False
    # Unix time of the last heartbeat if the node is down and has not left the swarm; otherwise 0.
    silent_since: float = 0.0

    @property
    def counts(self) -> dict[str, int]:
        """The number of tasks in each display style."""
        counts: dict[str, int] = {}
        for cell in self.cells:
            counts[cell.style] = counts.get(cell.style, 0) + 1
        return counts


@dataclass
class Views:
    """All views, each cached until its objects change."""

    problems: Callable[[], Sequence[Problem]] = tuple
    _services: dict[str, tuple[object, ServiceView]] = field(default_factory=dict)
    _nodes: dict[str, tuple[object, NodeView]] = field(default_factory=dict)
    _hues: dict[str, int] = field(default_factory=dict)

    def services(self, tables: Tables) -> list[ServiceView]:
        """Return the service views, sorted by name."""
        self._choose_hues(tables)
        places = hash(tuple((node.id, node.status.state, node.spec.availability) for node in tables.nodes.values()))
        down = frozenset(node.id for node in tables.nodes.values() if node.status.state == _DOWN)
        made = {}
        for service in tables.services.values():
            everywhere = service.spec.WhichOneof("mode") in ("global", "global_job")
            mark = tables.moved[service.id], places if everywhere else down
            kept = self._services.get(service.id)
            if kept is None or kept[0] != mark:
                tasks = tables.of_service.get(service.id, {}).values()
                kept = mark, view_service(service, tasks, tables.nodes, self._hues.get(service.id, 0))
            made[service.id] = kept
        self._services = made
        views = self._with_problems("service", [view for _, view in made.values()])
        return sorted(views, key=lambda view: natural(view.name))

    def nodes(self, tables: Tables) -> list[NodeView]:
        """Return the node views: managers first, then by name. Call `services` first, which builds the task cells."""
        made = {}
        cells: dict[str, list[Cell]] = {}
        by_name = sorted((service for _, service in self._services.values()), key=lambda each: natural(each.name))
        for service in by_name:
            for cell in service.cells:
                cells.setdefault(cell.node, []).append(cell)
        for node in tables.nodes.values():
            own = tuple(cells.get(node.id, ()))
            mark = (tables.moved[node.id], own)
            kept = self._nodes.get(node.id)
            if kept is None or kept[0] != mark:
                kept = mark, view_node(node, own)
            made[node.id] = kept
        self._nodes = made
        views = self._with_problems("node", [view for _, view in made.values()])
        return sorted(views, key=lambda view: (view.role != "manager", natural(view.name)))

    def _with_problems[View: (ServiceView, NodeView)](self, kind: str, views: list[View]) -> list[View]:
        by_name: dict[str, list[Problem]] = {}
        for problem in self.problems():
            if problem.kind == kind:
                by_name.setdefault(problem.name, []).append(problem)
        return [_coloured(view, by_name[view.name]) if view.name in by_name else view for view in views]

    def _choose_hues(self, tables: Tables) -> None:
        """Assign each service a stable colour.

        A new service gets one of the least used colours. A hash of the service's name breaks ties, so that different
        dashboards usually choose the same colour.
        """
        for gone in self._hues.keys() - tables.services.keys():
            del self._hues[gone]
        used = [0] * HUES
        for hue in self._hues.values():
            used[hue] += 1
        for service in sorted(tables.services.values(), key=lambda each: (seconds_of(each.meta.created_at), each.id)):
            if service.id not in self._hues:
                first = hashlib.sha256(service.spec.annotations.name.encode()).digest()[0]
                order = [(first + step) % HUES for step in range(HUES)]
                hue = min(order, key=lambda each: used[each])
                self._hues[service.id] = hue
                used[hue] += 1


def urgent_first(services: Iterable[ServiceView]) -> list[ServiceView]:
    """Sort services by their colour, keeping the order otherwise."""
    return sorted(services, key=lambda service: RANKS[service.tone])


def task_renamer(tasks: Iterable[Task], homes: Iterable[VolumeHome] = ()) -> Callable[[str], str]:
    """Return a function that words a text about these tasks for a page, with their names in place of their short ids.

    The text may quote the error of a task, or of a volume's move.
    """
    by_id = {task.id[:12]: task for task in tasks}
    errors = {diagnostic_of_status(task.status) for task in by_id.values() if task.status.diagnostic.steps}
    errors |= {read_field(home.move, "error") for home in homes if home.move.error_diagnostic.steps}
    longest_first = sorted(errors, key=lambda error: -len(str(error)))

    def name(match: re.Match[str]) -> str:
        return f"task {display_name(by_id[match[1]])}" if match[1] in by_id else match[0]

    return lambda text: re.sub(r"(?:task )?\b([0-9a-z]{12})\b", name, brief(for_page(quoting(text, *longest_first))))


def _coloured[View: (ServiceView, NodeView)](view: View, problems: list[Problem]) -> View:
    tone, words = status_with(problems, view.tone, view.words)
    return replace(view, tone=tone, words=words)


def view_service(service: Service, tasks: Iterable[Task], nodes: dict[str, Node], hue: int) -> ServiceView:
    tasks = list(tasks)
    rollout = evaluate(service, tasks, nodes, None, 0.0).rollout
    updating, job = updates.is_under_way(service), is_job(service)
    rests = {} if job else {task.id: task for task in at_rest(service, tasks).values()}
    cells = _cells(service, tasks, nodes, hue, rests)
    # One-off tasks have cells, but do not affect the service's state.
    tasks = [task for task in tasks if not is_one_off(task)]
    running, ready = _count_replicas(tasks, cells)
    completed = sum(has_done_its_work(service, task) for task in rests.values())
    spec = service.spec
    tone, words = _service_state(service, rollout, running, completed)
    return ServiceView(
        id=service.id,
        name=spec.annotations.name,
        stack=spec.annotations.labels.get(NAMESPACE, ""),
        mode=mode_words(service),
        image=brief(short_image(spec.task.container.image)),
        ports=ports_text(service.endpoint.ports),
        done=rollout.ready if job else running + completed,
        wanted=rollout.desired,
        tone=tone,
        words=words,
        waits_for=service.waits_for,
        updating=updating,
        updated=rollout.ready,
        hue=hue,
        cells=cells,
        ready=ready,
        routes=tuple(dict.fromkeys(place_of(route) for route in spec.routes if not route.auth_only)),
        has_crashed=_has_crashed(service, tasks, cells),
        is_scheduled=is_scheduled(service),
        is_idle=tone == "off",
        is_changing=tone == "busy" and (updating or job or running + completed < rollout.desired),
    )


def _cells(
    service: Service, tasks: list[Task], nodes: Mapping[str, Node], hue: int, rests: Mapping[str, Task]
) -> tuple[Cell, ...]:
    """Return the cells of the unfinished tasks, and of the ended ones in `rests`, sorted by name."""
    updating = updates.is_under_way(service)
    return tuple(
        _cell(service, task, nodes, hue, updating, task.id in rests)
        for task in sorted(tasks, key=lambda each: natural(display_name(each)))
        if task.id in rests or not is_terminal(task)
    )


def _count_replicas(tasks: list[Task], cells: Sequence[Cell]) -> tuple[int, int]:
    """Return the number of running replicas, and of the ready ones among them."""
    replicas = {task.id for task in tasks if not is_release(task)}
    styles = [cell.style for cell in cells if cell.wanted and cell.id in replicas]
    ready = sum(style in ("ok", "new", "old") for style in styles)
    return ready + styles.count("unready"), ready


def _has_crashed(service: Service, tasks: list[Task], cells: Sequence[Cell]) -> bool:
    if service.waits_for or any(cell.style == "waiting" and cell.note for cell in cells):
        return False
    return any(task.status.state in _FAILED[:2] for task in tasks)


def _service_state(service: Service, rollout: Rollout, running: int, completed: int) -> tuple[str, str]:
    """The colour and status text of a service."""
    if service.spec.stopped:
        return "off", "Stopped"
    if is_asleep(service):
        return "off", "Asleep"
    if is_scheduled(service):
        return _schedule_state(service, running)
    if updates.is_under_way(service):
        verb = "Rolling back" if updates.is_rolling_back(service) else "Updating"
        return "busy", f"{verb}, {rollout.ready} of {rollout.desired}"
    if is_job(service):
        is_done = 0 < rollout.desired <= rollout.ready
        return ("ok", "Done") if is_done else ("busy", f"{rollout.ready} of {rollout.desired} done")
    if updates.is_paused(service):
        return "busy", "Update paused"
    return _replica_state(rollout, running, completed)


def _replica_state(rollout: Rollout, running: int, completed: int) -> tuple[str, str]:
    """The colour and status text of a long-running service outside an update."""
    if completed and completed >= rollout.desired:
        return "ok", "Done"
    if running + completed < rollout.desired:
        return "busy", f"{running} of {rollout.desired} running"
    if rollout.cause == RolloutCause.ROLLOUT_CAUSE_UNHEALTHY:
        return "busy", f"{rollout.ready} of {rollout.desired} ready"
    if rollout.cause == RolloutCause.ROLLOUT_CAUSE_ROLLED_BACK:
        return "busy", "Rolled back"
    return "ok", "Running" if rollout.desired else "No replicas"


def _schedule_state(service: Service, running: int) -> tuple[str, str]:
    """The colour and status text of a scheduled job."""
    status = service.schedule_status
    last = last_result(status)
    if last is not None and last.state in FAILURES:
        return "busy", f"Last run {state_word(last)}"
    if not status.HasField("active"):
        return "ok", "Scheduled"
    return ("busy", "Waiting") if service.waits_for and not running else ("ok", "Running")


def _cell(service: Service, task: Task, nodes: Mapping[str, Node], hue: int, updating: bool, rests: bool) -> Cell:
    state = task.status.state
    if state in _FAILED:
        style = "bad"
    elif rests:
        style = "done"
    elif (
        (_is_to_run(task) or is_presumed_lost(task))
        and task.node_id in nodes
        and nodes[task.node_id].status.state == _DOWN
    ):
        style = "silent"
    elif not _is_to_run(task):
        style = "leaving"
    elif state < _RUNNING:
        style = "waiting" if not task.node_id else "starting"
    elif classify(task) in (Phase.UNHEALTHY, Phase.PORTS_CLOSED):
        style = "unready"
    elif updating:
        style = "old" if is_outdated(service, task, nodes.get(task.node_id)) else "new"
    else:
        style = "ok"
    return Cell(
        id=task.id,
        name=display_name(task) if task.slot else f"{task.service_annotations.name}@{_name(nodes, task.node_id)}",
        style=style,
        state={"unready": "not ready", "silent": "node is unreachable"}.get(style) or slots.state_word(task),
        hue=hue,
        service=service.spec.annotations.name,
        stack=service.spec.annotations.labels.get(NAMESPACE, ""),
        node=task.node_id,
        note=brief(for_page(diagnostic_of_status(task.status)))
        or (waiting_note(task) if style in ("starting", "waiting") else ""),
        since=seconds_of(nodes[task.node_id].status.silent_since if style == "silent" else task.status.timestamp),
        wanted=_is_to_run(task),
    )


def _is_to_run(task: Task) -> bool:
    """Whether the task should run. A job's tasks have the desired state COMPLETE from the start."""
    return task.desired_state <= _COMPLETE


def _name(nodes: Mapping[str, Node], node_id: str) -> str:
    node = nodes.get(node_id)
    return (node.description.hostname if node is not None else "") or node_id[:12]


def view_node(node: Node, cells: tuple[Cell, ...]) -> NodeView:
    state, usage = node.status.state, node.usage
    availability = word(NodeAvailability.Name(node.spec.availability), "NODE_AVAILABILITY_")
    pressures = [word(NodePressure.Name(each), "NODE_PRESSURE_") for each in node.description.pressures]
    unreachable = node.HasField("manager_status") and node.manager_status.reachability == 1
    if state == NodeState.NODE_STATE_DOWN:
        tone, words = "busy", "Down"
    elif state == NodeState.NODE_STATE_DISCONNECTED and node.status.HasField("back_by"):
        tone, words = "busy", "Daemon stopped; containers keep running"
    elif state != NodeState.NODE_STATE_READY:
        tone, words = "busy", "No heartbeat yet" if state == NodeState.NODE_STATE_UNKNOWN else "Connection lost"
    elif unreachable:
        tone, words = "busy", node.manager_status.trouble or "Manager cannot be reached"
    elif pressures:
        tone, words = "busy", f"Low on {' and '.join(pressures)}"
    elif availability != "active":
        tone, words = "busy", "Drained" if availability == "drain" and not cells else availability.capitalize()
    else:
        tone, words = "ok", "Ready"
    has_usage = usage.memory_total > 0 and state == NodeState.NODE_STATE_READY
    return NodeView(
        id=node.id,
        name=node.description.hostname or node.id[:12],
        address=node.status.address,
        role=word(NodeRole.Name(node.role), "NODE_ROLE_"),
        leader=node.manager_status.leader,
        tone=tone,
        words=words,
        cpu=round(100 * usage.cpu) if has_usage else None,
        memory=_share(usage.memory_available, usage.memory_total) if has_usage else None,
        disk=_share(usage.disk_available, usage.disk_total) if has_usage else None,
        labels=tuple(sorted(node.spec.annotations.labels.items())),
        version=node.description.engine.version,
        availability=availability,
        cells=cells,
        is_down=state == _DOWN,
        silent_since=seconds_of(node.status.silent_since) if state == _DOWN else 0.0,
    )


def _share(free: int, total: int) -> int | None:
    return round(100 * (1 - free / total)) if total else None
