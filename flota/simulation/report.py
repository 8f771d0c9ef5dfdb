"""Summarizes the state of a simulated cluster, as data and as text. Pure."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any

from flota.simulation.cluster import SimulatedCluster
from flota.specs.nodes.node_memory import allocatable
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, TaskState

# The maximum number of services in the table. --json lists all.
_MAX_SERVICES = 30


@dataclass
class ServicePart:
    """One service's running, waiting and completed tasks, and their spread over the nodes."""

    name: str
    running: int = 0
    waiting: int = 0
    completed: int = 0
    # The number of nodes that have its tasks, and the most tasks on one node.
    nodes: int = 0
    max_per_node: int = 0
    # The most common reason why its tasks wait.
    reason: str = ""


@dataclass
class Phase:
    """One step of the scenario, from its start until the cluster stopped changing. Times are in virtual seconds."""

    name: str
    seconds: float
    came_to_rest: bool
    nodes: int
    running: int
    waiting: int
    completed: int
    # Tasks lost with their nodes, and tasks that were moved.
    lost: int = 0
    moved: int = 0
    # Minimum, median and maximum over the ready nodes: task count, and reserved fractions of CPU and memory.
    tasks_per_node: tuple[float, float, float] = (0, 0, 0)
    cpu: tuple[float, float, float] = (0, 0, 0)
    memory: tuple[float, float, float] = (0, 0, 0)
    # The number of waiting tasks, by reason.
    reasons: dict[str, int] = field(default_factory=dict)
    services: list[ServicePart] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def summarize(name: str, cluster: SimulatedCluster, rest: tuple[float, bool], lost: int = 0) -> Phase:
    """Summarize the cluster's current state as a Phase."""
    up = {node.id: node.description for node in cluster.store.nodes if _is_up(node)}
    tasks: Counter[str] = Counter()
    cpu: Counter[str] = Counter()
    memory: Counter[str] = Counter()
    reasons: Counter[str] = Counter()
    services = []
    for service in sorted(cluster.store.services, key=lambda service: service.spec.annotations.name):
        own = cluster.store.tasks.by("service", service.id)
        part, why = _part(service, own)
        services.append(part)
        reasons.update(why)
        for task in filter(runs_or_will_run, own):
            reserved = task.spec.resources.reservations
            tasks[task.node_id] += 1
            cpu[task.node_id] += reserved.nano_cpus
            memory[task.node_id] += reserved.memory_bytes
    return Phase(
        name, round(rest[0], 1), rest[1], len(up),
        sum(part.running for part in services),
        sum(part.waiting for part in services),
        sum(part.completed for part in services),
        lost,
        sum(1 for task in cluster.wanted() if task.moves),
        _min_median_max([tasks[id] for id in up]),
        _min_median_max([cpu[id] / each.resources.nano_cpus for id, each in up.items() if each.resources.nano_cpus]),
        _min_median_max([memory[id] / allocatable(each) for id, each in up.items() if allocatable(each)]),
        dict(reasons.most_common()),
        services,
    )  # fmt: skip


def _part(service: Service, tasks: Iterable[Task]) -> tuple[ServicePart, Counter[str]]:
    """Return one service's summary, and the number of its waiting tasks by reason."""
    part = ServicePart(service.spec.annotations.name)
    on: Counter[str] = Counter()
    reasons: Counter[str] = Counter()
    for task in tasks:
        part.completed += task.status.state == TaskState.TASK_STATE_COMPLETE
        if not runs_or_will_run(task):
            continue
        if task.status.state == TaskState.TASK_STATE_RUNNING:
            part.running += 1
        else:
            part.waiting += 1
            reasons[task.status.error or task.status.message] += 1
        if task.node_id:
            on[task.node_id] += 1
    if service.waits_for:
        reasons[f"service {part.name} waits for {service.waits_for}"] += 1
    part.nodes, part.max_per_node = len(on), max(on.values(), default=0)
    part.reason = next((reason for reason, _ in reasons.most_common(1)), "")
    return part, reasons


def _is_up(node: Node) -> bool:
    return node.status.state == NodeState.NODE_STATE_READY


def _min_median_max(values: Sequence[float]) -> tuple[float, float, float]:
    if not values:
        return 0, 0, 0
    return round(min(values), 3), round(median(values), 3), round(max(values), 3)


def in_words(phase: Phase) -> str:
    """Format a phase as text."""
    rest = f"after {phase.seconds:g} s" if phase.came_to_rest else f"not at rest after {phase.seconds:g} s"
    lines = [f"{phase.name}: {rest}"]
    counts = [f"{phase.running} tasks run"]
    if phase.waiting:
        counts.append(f"{phase.waiting} wait")
    if phase.completed:
        counts.append(f"{phase.completed} have completed")
    if phase.lost:
        counts.append(f"{phase.lost} were lost with their nodes")
    if phase.moved:
        counts.append(f"{phase.moved} were moved")
    lines.append(f"  {', '.join(counts)}; {phase.nodes} nodes are up")
    low, middle, high = phase.tasks_per_node
    lines.append(f"  tasks on a node: {low:g} to {high:g}, median {middle:g}")
    for word, three in (("CPU", phase.cpu), ("memory", phase.memory)):
        if three[2]:
            lines.append(f"  {word} reserved on a node: {three[0]:.0%} to {three[2]:.0%}, median {three[1]:.0%}")
    lines += _table(phase.services)
    return "\n".join(lines)


def _table(services: Sequence[ServicePart]) -> list[str]:
    """Return one line per service. If there are too many, services with waiting tasks are preferred."""
    shown = sorted(services, key=lambda part: not part.waiting and not part.reason)[:_MAX_SERVICES]
    rows: list[tuple[str, ...]] = [("SERVICE", "RUN", "WAIT", "NODES", "MOST ON ONE", "WHY THEY WAIT")]
    for part in sorted(shown, key=lambda part: part.name):
        run = f"{part.completed} done" if part.completed and not part.running else str(part.running)
        numbers = (str(number) if number else "-" for number in (part.waiting, part.nodes, part.max_per_node))
        rows.append((part.name, run, *numbers, part.reason))
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = ["  " + "   ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in rows]
    if len(services) > len(shown):
        lines.append(f"  … and {len(services) - len(shown)} more services")
    return [line.rstrip() for line in lines]
