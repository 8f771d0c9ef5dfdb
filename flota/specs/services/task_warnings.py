"""Warnings about the tasks of a change that has succeeded. Pure."""

import signal
from collections.abc import Iterable, Iterator, Sequence

from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording
from flota.specs.messages.status_phrases import causes_of
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.steadiness import is_steady
from flota.specs.rollout import status
from flota.specs.rollout.lifecycle import Phase, classify, lacks_listed_port
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS, port_hint
from flota.specs.rollout.slots import Nodes, Slot, name_of
from flota.specs.routing.route_order import backend_port
from flota.specs.syntax.units import NANO, format_size
from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import PortConfig, TaskState

_KILLED = 128 + signal.SIGKILL
# With a shorter monitor time in seconds, a wait may end before the worker has reported a task's ports.
_MIN_MONITOR_TIME = 2.0
# Workers report at most this many ports of a task.
_MAX_PORTS = 100
_MAX_NAMED_PORTS = 5
_PATH_LOSS = "data-path-loss"


def was_killed(task: Task) -> bool:
    """Whether the task was asked to stop, and its program outlasted the grace period."""
    # A worker reports no error if the spec itself asks for SIGKILL, by its stop signal or a grace period of 0.
    is_stopped = task.status.state == TaskState.TASK_STATE_SHUTDOWN
    return is_stopped and task.status.container.exit_code == _KILLED and bool(task.status.error)


def about_killed(killed: Sequence[Task], nodes: Nodes) -> Iterator[str]:
    """Yield one warning for all tasks that were killed."""
    if killed:
        yield (
            f"{_named(killed, nodes)}: {killed[0].status.error}; "
            "let the program handle its stop signal, or use --init or a longer --stop-grace-period"
        )


def about_closed_ports(service: Service, slots: Iterable[Slot], nodes: Nodes) -> Iterator[Wording]:
    """Yield one warning if running tasks do not listen on a listed port, or on a published or routed TCP port."""
    spec, slots = service.spec, list(slots)
    if unready := [slot.task for slot in slots if lacks_listed_port(slot.task)]:
        first = _first(unready)
        hint = port_hint(first, (task for slot in slots for task in slot.history))
        yield (
            f"{_named(unready, nodes)}: runs, but does not listen on all the ports of "
            + WAIT_FOR_PORTS
            + f" {spec.wait_for_ports}; it gets traffic only while no other task listens on them"
            + hint
        )
        return
    ports = {backend_port(route) for route in spec.routes if not route.maintenance} - {0}
    ports |= {port.target_port for port in spec.endpoint.ports if port.protocol == PortConfig.PROTOCOL_TCP}
    if not ports or status.monitor_time(service) < _MIN_MONITOR_TIME:
        return
    known = (slot.task for slot in slots if _has_known_ports(slot))
    tasks = [task for task in known if not ports <= _open_ports(task)]
    if tasks:
        port = min(ports - _open_ports(tasks[0]))
        guess = "the program may still be starting, use another port, or be bound to 127.0.0.1"
        advice = about_open_ports(service, tasks[0], port) or guess
        yield f"{_named(tasks, nodes)}: does not listen on the published or routed port {port}; {advice}"


def about_dead_paths(tasks: Iterable[Task], nodes: Iterable[Node]) -> Iterator[str]:
    """Yield one warning if tasks with a network run at an end of a path that one of its nodes reports as dead."""
    nodes = list(nodes)
    if not any(condition.code == _PATH_LOSS for node in nodes for condition in node.description.conditions):
        return
    running = [task for task in tasks if is_wanted(task) and task.status.state == TaskState.TASK_STATE_RUNNING]
    # The leader's time at the end of the change. A client's own clock may differ from it.
    now = max((task.status.applied_at.ToNanoseconds() for task in running), default=0) / NANO
    ready = {node.id: node for node in nodes if is_steady(node, now)}
    paths = {
        frozenset((id, condition.subject))
        for id, node in ready.items()
        for condition in node.description.conditions
        if condition.code == _PATH_LOSS and not condition.degraded and condition.subject in ready
    }
    ends = frozenset[str]().union(*paths)
    if behind := [task for task in running if task.node_id in ends and task.networks]:
        hosts = {task.node_id for task in behind}
        pairs = sorted(" and ".join(sorted(node_name(ready[id]) for id in path)) for path in paths if path & hosts)
        more = f", and on {len(pairs) - 1} more of their paths" if pairs[1:] else ""
        yield (
            f"{_named(behind, ready)}: traffic between the nodes {pairs[0]} is lost{more}; "
            "to find the cause: flota network doctor"
        )


def about_open_ports(service: Service, task: Task, closed: int) -> str:
    """Name the ports on which a task listens instead of `closed`, and the fix for a swapped mapping; or return ""."""
    ports = service.spec.endpoint.ports
    others = sorted(set(task.status.container.listening_ports) - {closed, *(port.target_port for port in ports)})
    for port in ports:
        if port.target_port == closed and (swapped := port.published_port) in others:
            return f"it listens on port {swapped}, so write {closed}:{swapped} (published port first)"
    return f"it listens on port {', '.join(map(str, others[:_MAX_NAMED_PORTS]))}" if others else ""


def _open_ports(task: Task) -> set[int]:
    return set() if classify(task) is Phase.PORTS_CLOSED else set(task.status.container.listening_ports)


def _has_known_ports(slot: Slot) -> bool:
    container = slot.task.status.container
    is_running = slot.task.status.state == TaskState.TASK_STATE_RUNNING and bool(container.pid)
    is_complete = len(container.listening_ports) < _MAX_PORTS
    return is_running and is_complete and slot.node is not None


def _first(tasks: Sequence[Task]) -> Task:
    return min(tasks, key=lambda task: (task.service_annotations.name, task.slot, task.node_id))


def _named(tasks: Sequence[Task], nodes: Nodes) -> str:
    first = _first(tasks)
    name = name_of(first, nodes.get(first.node_id))
    return name if len(tasks) == 1 else f"{name} and {len(tasks) - 1} more"


def about_placement(service: Service, task: Task) -> str:
    """Name the constraints and reservations for which the scheduler's error only counts the nodes."""
    name, reserved = service.spec.annotations.name, task.spec.resources.reservations
    causes = causes_of(task.status)
    needs = list(task.spec.placement.constraints) if task.status.CAUSE_UNMET_CONSTRAINTS in causes else []
    if task.status.CAUSE_INSUFFICIENT_RESOURCES in causes:
        if reserved.nano_cpus:
            needs.append(f"{reserved.nano_cpus / NANO:g} unreserved CPUs")
        if reserved.memory_bytes:
            needs.append(f"{format_size(reserved.memory_bytes)} of unreserved memory")
        needs += [f"a free {resource.kind}" for resource in reserved.generic]
    wanted = f"Service {name} needs a node with {' and '.join(needs)}. " if needs else ""
    return f"{wanted}To see why no node fits: flota service explain {shell_words(name)}"
