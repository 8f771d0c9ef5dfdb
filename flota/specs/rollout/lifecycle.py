"""Classifies a task. Every rule that depends on how a task is doing matches on the result. Pure.

A task's phase follows from its stored fields and from its node. The first row of `_RULES` that applies decides, as in
Nomad's scheduler/reconciler/filters.go. docs/reference/lifecycle.md has the state diagram.
"""

from collections.abc import Callable
from enum import Enum, auto

from flota.specs import task_states
from flota.specs.task_states import is_presumed_lost, is_terminal
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeState, TaskState

_ASSIGNED = TaskState.TASK_STATE_ASSIGNED
_STARTING = TaskState.TASK_STATE_STARTING
_RUNNING = TaskState.TASK_STATE_RUNNING
_COMPLETE = TaskState.TASK_STATE_COMPLETE
_EXITED = (_COMPLETE, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)


class Phase(Enum):
    """Where a task is in its life cycle."""

    # The scheduler has not looked at the task yet.
    PENDING = auto()
    # The scheduler or the allocator has tried to place the task, and failed.
    UNSCHEDULABLE = auto()
    # The task has a node, and is held back while the task that it replaces still runs.
    STANDBY = auto()
    # The task is being prepared, waits for its restart delay, or does not answer yet.
    STARTING = auto()
    # The task runs beside the task that it replaces, and gets no traffic.
    ON_TRIAL = auto()
    # The task gets traffic.
    READY = auto()
    # The task would be ready or on trial, but listens on none of the published or routed ports that were served.
    PORTS_CLOSED = auto()
    # The program runs, but fails its health check.
    UNHEALTHY = auto()
    # The task may still run, but its node cannot say so.
    UNREACHABLE = auto()
    STOPPING = auto()
    # The task has ended because it was told to.
    STOPPED = auto()
    # The program has exited by itself with status 0.
    COMPLETED = auto()
    # The program has crashed, has failed its health check, or could not be started.
    FAILED = auto()
    # The task has ended with its machine, which says nothing about its program.
    LOST = auto()


_UP = (Phase.READY, Phase.ON_TRIAL, Phase.PORTS_CLOSED)
_RULES: tuple[tuple[Phase, Callable[[Task, Node | None], bool]], ...] = (
    (Phase.READY, lambda task, node: may_get_traffic(task, node) and not task.status.container.served_ports_closed),
    (Phase.LOST, lambda task, _: is_terminal(task) and task.status.lost),
    (Phase.LOST, lambda task, _: task.status.state == TaskState.TASK_STATE_ORPHANED),
    (Phase.STOPPED, lambda task, _: is_terminal(task) and (task.interrupted or task.status.state not in _EXITED)),
    (Phase.COMPLETED, lambda task, _: task.status.state == _COMPLETE),
    (Phase.FAILED, lambda task, _: is_terminal(task)),
    (Phase.UNREACHABLE, lambda task, node: _is_stale(task, node) or is_presumed_lost(task)),
    (Phase.STOPPING, lambda task, _: task.desired_state > _COMPLETE),
    (Phase.UNSCHEDULABLE, lambda task, _: task.status.state < _ASSIGNED and bool(task.status.error)),
    (Phase.PENDING, lambda task, _: task.status.state < _ASSIGNED),
    (Phase.STANDBY, lambda task, _: task.standby),
    (Phase.UNHEALTHY, lambda task, _: task_states.is_unhealthy(task)),
    (Phase.STARTING, lambda task, _: task.status.state < _RUNNING),
    (Phase.PORTS_CLOSED, lambda task, _: task.status.container.served_ports_closed),
)


def classify(task: Task, node: Node | None = None) -> Phase:
    """Return the task's phase. Without its node, the task's last report is taken as current."""
    for phase, applies in _RULES:
        if applies(task, node):
            return phase
    return Phase.ON_TRIAL


def may_get_traffic(task: Task, node: Node | None = None) -> bool:
    """Whether the task is ready, or only has its ports closed and is its service's last resort."""
    return task_states.is_ready(task) and not _is_stale(task, node)


def awaits_ports(task: Task) -> bool:
    """Whether the task would be running in Docker Swarm, and is starting only because of its ports."""
    return task.status.state == _STARTING and task.status.container.awaits_ports


def has_passed_trial(task: Task) -> bool:
    """False for a start-first replacement that has not taken over its slot, also after it has ended."""
    return not task.on_trial


def is_last_resort(task: Task) -> bool:
    """Whether a starting replica gets traffic while its service has no ready task."""
    return (
        awaits_ports(task) and classify(task) is Phase.STARTING and not task.on_trial and task_states.is_replica(task)
    )


def lacks_listed_port(task: Task) -> bool:
    """Whether a task that has started is not ready, because a port of its service's `wait_for_ports` is closed."""
    return task.declares_ports and classify(task) is Phase.PORTS_CLOSED


def is_paced_by_ports(task: Task) -> bool:
    """Whether the task waits for ports that are only a guess. Its worker ends that wait, so no deadline applies."""
    return awaits_ports(task) and not task.status.container.served_ports_closed and not task.declares_ports


def is_slow_to_listen(task: Task) -> bool:
    """Whether the task has waited for ports so long that its error names them."""
    return awaits_ports(task) and is_desired_to_run(task) and bool(task.status.error)


def is_started_and_healthy(task: Task) -> bool:
    """Whether the task has started and passes its health check, with or without traffic."""
    return classify(task) in _UP


def is_started_and_wanted(task: Task) -> bool:
    """Whether a long-running task has started, and was not told to stop. It may be unhealthy."""
    phase = classify(task)
    has_started = phase in _UP or (phase is Phase.UNHEALTHY and task.status.state == _RUNNING)
    return has_started and task.desired_state == _RUNNING


def serves_or_runs_job(task: Task, node: Node | None) -> bool:
    """Whether a stop would cost something: the task is ready, or is a job's, which runs before it is reported."""
    phase = classify(task, node)
    return phase is Phase.READY or (phase is Phase.STARTING and task.desired_state == _COMPLETE)


def is_unschedulable(task: Task) -> bool:
    """Whether the allocator or scheduler has tried and failed to place the task."""
    return classify(task) is Phase.UNSCHEDULABLE


def ended_by_itself(task: Task) -> bool:
    """Whether the task exited or failed to start, rather than being shut down or lost with its node."""
    return classify(task) in (Phase.COMPLETED, Phase.FAILED)


def is_desired_to_run(task: Task) -> bool:
    """Whether the task has not been told to stop. Unlike `is_wanted`, this includes the tasks of jobs."""
    return task.desired_state <= _COMPLETE


def runs_or_will_run(task: Task) -> bool:
    """Whether the task runs or is yet to run: it has neither ended, nor been told to stop."""
    return is_desired_to_run(task) and not is_terminal(task)


def was_assigned(task: Task) -> bool:
    """Whether the task is past the scheduler: it has got a node, or has ended."""
    return task.status.state >= _ASSIGNED


def occupies_node(task: Task) -> bool:
    """Whether the task is assigned to a node and has not been reported as terminated."""
    return _ASSIGNED <= task.status.state <= _RUNNING


def is_down(node: Node | None) -> bool:
    """Whether the node is unreachable, in which case the stored states of its tasks may be stale."""
    return node is not None and node.status.state == NodeState.NODE_STATE_DOWN


def predates_boot(task: Task, node: Node | None) -> bool:
    """Whether the task was last reported as running before its machine's latest boot."""
    if node is None or task.status.boot_id in ("", node.description.boot_id):
        return False
    return (task.status.state == _RUNNING or awaits_ports(task)) and bool(task.service_id)


def _is_stale(task: Task, node: Node | None) -> bool:
    return is_down(node) or predates_boot(task, node)
