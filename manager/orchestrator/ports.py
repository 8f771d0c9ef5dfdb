"""Chooses the ports on which a new task must listen before it gets traffic. Pure.

The ports belong to the service: they are those that its replicas have in common. Once a task of a version has started,
that version's tasks decide. A port that the version has dropped therefore delays only its first task. The worker does
the waiting (worker/tasks/listening.py).
"""

from collections import Counter
from collections.abc import Sequence

from flota.manager.clock import seconds
from flota.manager.store import ReadTables, tasks_of
from flota.specs.rollout.lifecycle import is_down, is_in_service, should_run
from flota.specs.rollout.monitoring import ran_for
from flota.specs.sort_keys import slot_order
from flota.v1.listening_ports import EPHEMERAL_PORTS, exposed_ports, reported_ports, tcp_ports
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import TaskState

# Seconds after which a running task without a listener is taken to need none, such as a passive replica.
_PASSIVE_AFTER = 300.0
# A task that ended within so many seconds may have been about to open a port that other versions serve.
_STARTED_AFTER = 60.0


class PortChoices:
    """Sets the ports of new tasks. Use one instance for one state of the store: it reads each version's tasks once."""

    def __init__(self) -> None:
        self._choices: dict[tuple[str, bytes], Task] = {}

    def assign(self, task: Task, tables: ReadTables, now: float) -> None:
        """Set the target ports and the awaited ports of `task`, which is not stored yet."""
        key = task.service_id, task.spec.SerializeToString(deterministic=True)
        if key not in self._choices:
            self._choices[key] = _choose(task, tables, now)
        task.target_ports.clear()
        task.MergeFrom(self._choices[key])


def _choose(task: Task, tables: ReadTables, now: float) -> Task:
    """Return a message that has only the port fields of the new task."""
    tasks = sorted(tasks_of(tables, task.service_id, (Task.KIND_REPLICA, Task.KIND_CANARY)), key=slot_order)
    choice = Task(target_ports=_source_of_targets(task, tasks, tables).target_ports)
    targets = exposed_ports(choice)
    same_version = {other.id for other in tasks if other.spec == task.spec and exposed_ports(other) == targets}
    started = [other for other in tasks if _has_known_ports(other, now)]
    own = [other for other in started if other.id in same_version]
    candidates = own or started
    running = [other for other in candidates if not is_terminal(other)]
    # The last report of an unreachable task may date from before it had opened all its ports.
    current = [other for other in running if should_run(other) and not is_down(tables.nodes.get(other.node_id))]
    # Of the tasks that have ended, the one that ran longest has had the most time to open its ports.
    ended = (other for other in candidates if other.spec == candidates[-1].spec)
    samples = current or running or sorted(ended, key=_observed_for)[-1:]
    if samples:
        # Versions with different target ports may have no port in common.
        samples = [other for other in samples if exposed_ports(other) == exposed_ports(samples[-1])]
        common = _common_ports(samples) | _late_ports(own, started)
        if not running and _observed_for(samples[0]) < _STARTED_AFTER:
            common |= _unopened_ports(samples[0], started, targets)
        choice.predecessor_ports[:] = tcp_ports(common)
        fixed = common - _ephemeral_ports(started)
    elif tasks and not tasks[-1].HasField("running_since"):
        # Failed starts have displaced the last started task from the history.
        samples = tasks[-1:]
        choice.predecessor_ports[:] = tasks[-1].predecessor_ports
        fixed = set(tasks[-1].awaited_ports)
    else:
        return choice
    choice.awaited_ports[:] = sorted(_retargeted(fixed, exposed_ports(samples[-1]), targets))
    choice.must_listen = not own or any(other.id not in same_version and not is_terminal(other) for other in started)
    if choice.must_listen and (service := tables.services.get(task.service_id)) is not None:
        choice.listen_deadline = max(service.spec.update.deadline.seconds, service.spec.rollback.deadline.seconds, 0)
    return choice


def _observed_for(task: Task) -> float:
    """Seconds for which an ended task is known to have run. A lost task's end is recorded only after the next boot."""
    return 0.0 if task.status.lost else ran_for(task) or 0.0


def _common_ports(tasks: Sequence[Task]) -> set[int]:
    return set.intersection(*(reported_ports(task.status.container) for task in tasks)) if tasks else set()


def _late_ports(own: Sequence[Task], started: Sequence[Task]) -> set[int]:
    """The ports that older replicas reported only after the version's own tasks were created, which may lack them."""
    if not own:
        return set()
    older = (task for task in started[: started.index(own[0])] if is_in_service(task))
    ports = _common_ports([task for task in older if exposed_ports(task) == exposed_ports(own[0])])
    return ports.difference(*([*task.predecessor_ports, *task.awaited_ports] for task in own))


def _unopened_ports(ended: Task, started: Sequence[Task], targets: set[int]) -> set[int]:
    """The ports that clients may use now, and that a task which ended early may have been about to open."""
    others = list(filter(is_in_service, started)) or started[-1:]
    if targets:
        return _common_ports(others) & targets
    return _common_ports(others).difference(ended.awaited_ports, *map(exposed_ports, others))


def _source_of_targets(task: Task, tasks: Sequence[Task], tables: ReadTables) -> Task:
    """A new task of an earlier version takes its target ports from that version's newest task."""
    service = tables.services.get(task.service_id)
    if service is None or task.spec == service.spec.task:
        return task
    return next((other for other in reversed(tasks) if other.spec == task.spec and other.target_ports), task)


def _has_known_ports(task: Task, now: float) -> bool:
    """Whether the task has started, and has had the time to open its ports."""
    if not task.HasField("running_since"):
        return False
    container = task.status.container
    if reported_ports(container) or container.listen_timed_out:
        return True
    return task.status.state == TaskState.TASK_STATE_RUNNING and now - seconds(task.running_since) > _PASSIVE_AFTER


def _ephemeral_ports(tasks: Sequence[Task]) -> set[int]:
    """The ports that the kernel may have chosen. A port that is published, or that two tasks have used, is fixed."""
    uses = Counter(port for task in tasks for port in task.status.container.listening_ports if port in EPHEMERAL_PORTS)
    return {port for port, count in uses.items() if count == 1}.difference(*map(exposed_ports, tasks))


def _retargeted(ports: set[int], old_targets: set[int], new_targets: set[int]) -> set[int]:
    """Replace the served target ports that the new version has dropped by the target ports that it has added."""
    dropped = (old_targets - new_targets) & ports
    added = new_targets - old_targets
    if tcp_ports(ports):
        added = set(tcp_ports(added))
    return (ports - dropped) | added if dropped else ports
