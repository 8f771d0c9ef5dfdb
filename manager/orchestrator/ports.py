"""Chooses the ports that a new task waits for: those that the service's replicas have in common. Pure.

They are a guess, which prefers other replicas and paces an update. Only `must_listen` can fail one. The worker does the
waiting (worker/tasks/listening.py).
"""

from collections.abc import Sequence

from flota.manager.store import ReadTables, tasks_of
from flota.specs.defaults import MONITOR_SECONDS
from flota.specs.rollout.lifecycle import Phase, awaits_ports, classify, is_in_service, is_slow_to_listen, is_up
from flota.specs.rollout.monitoring import Result, monitor, ran_for, seconds_of
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.service_tasks import place_of
from flota.specs.sort_keys import slot_order
from flota.v1.listening_ports import (
    EPHEMERAL_PORTS,
    LONG_TIMEOUT,
    exposed_ports,
    has_open_target,
    reported_ports,
    retargeted,
    tcp_ports,
)
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_presumed_lost, is_terminal

# A task that failed or was stopped within so many seconds may have been about to open more ports.
_STARTED_AFTER = 60.0
# The same for a lost task, whose end is recorded only after the next boot.
_LOST_STARTED_AFTER = 1200.0


class PortChoices:
    """Use one instance for one state of the store: it reads each version's tasks once."""

    def __init__(self) -> None:
        self._choices: dict[tuple[str, bytes], Task] = {}

    def of(self, task: Task, tables: ReadTables) -> Task:
        """Return a message that has only the port fields for a new task of this one's version."""
        key = task.service_id, task.spec.SerializeToString(deterministic=True)
        if key not in self._choices:
            self._choices[key] = _choose(task, tables)
        return self._choices[key]


def _choose(task: Task, tables: ReadTables) -> Task:
    service = tables.services.get(task.service_id)
    tasks = sorted(tasks_of(tables, task.service_id, (Task.KIND_REPLICA, Task.KIND_CANARY)), key=slot_order)
    if service is None or not tasks:
        return Task(target_ports=task.target_ports)
    if task.spec != service.spec.task:
        # An earlier version keeps its own target ports.
        task = next((other for other in reversed(tasks) if other.spec == task.spec and other.target_ports), task)
    choice = Task(target_ports=task.target_ports)
    targets = exposed_ports(choice)
    started = list(filter(_has_started, tasks))
    own = [other for other in started if other.spec == task.spec and exposed_ports(other) == targets]
    current = [
        other
        for other in started
        if is_in_service(other) and classify(other, tables.nodes.get(other.node_id)) is not Phase.UNREACHABLE
    ]
    replicas = _last_of_each_slot(started, current or started[-1:])
    if replicas:
        samples = {other.id: other for other in (*(current or replicas), *filter(_has_run_long, replicas))}
        samples |= {other.id: other for other in own[-1:] if has_open_target(other) or _has_run_long(other)}
        seen = [_ports_of(other, targets) for other in samples.values()]
    else:
        # Failed starts may have displaced the last started task from the history.
        seen = [
            retargeted({*(tasks[-1].awaited_ports or tasks[-1].predecessor_ports)}, exposed_ports(tasks[-1]), targets)
        ]
    common = set.intersection(*seen)
    if all(seen):
        choice.predecessor_ports[:] = tcp_ports(common or seen[-1])
    # The kernel may have chosen a high port that only one task has used.
    choice.awaited_ports[:] = sorted(
        port for port in common if len(seen) > 1 or port in targets or port not in EPHEMERAL_PORTS
    )
    if common & targets:
        choice.listen_deadline = max(service.spec.update.deadline.seconds, service.spec.rollback.deadline.seconds, 0)
        choice.must_listen = not (own or is_rolling_back(service) or _may_be_passive(tasks, replicas, targets))
    return choice


def _has_started(task: Task) -> bool:
    """A task that has taken over by its health check, and has yet to open a served port, is not a passive replica."""
    # Release 0.5.0 also set `must_listen` in services without served ports.
    must_serve = task.must_listen and not exposed_ports(task).isdisjoint(task.awaited_ports)
    return task.HasField("running_since") and (has_open_target(task) or not must_serve)


def _last_of_each_slot(tasks: Sequence[Task], versions: Sequence[Task]) -> list[Task]:
    """Tasks of other versions are left out: a drained node keeps its last global task for ever."""
    specs = {task.spec_version.index: task.spec for task in versions}.values()
    return list({place_of(task): task for task in tasks if task.spec in specs}.values())


def _ports_of(task: Task, targets: set[int]) -> set[int]:
    return retargeted(reported_ports(task.status.container), exposed_ports(task), targets)


def _has_run_long(task: Task) -> bool:
    run = ran_for(task) or 0.0
    if task.status.lost:
        # A passive replica has passed an update's monitor time without any port.
        has_passed = monitor(task, MONITOR_SECONDS, now=0.0).result is Result.PASSED
        return run >= _LOST_STARTED_AFTER or (has_passed and not reported_ports(task.status.container))
    if classify(task) is Phase.STOPPING and not is_presumed_lost(task):
        # A rollback may follow before the last task of its version has ended.
        return seconds_of(task.meta.updated_at) - seconds_of(task.running_since) >= _STARTED_AFTER
    least = MONITOR_SECONDS if classify(task) is Phase.COMPLETED else _STARTED_AFTER
    return is_terminal(task) and run >= least


def _may_be_passive(tasks: Sequence[Task], replicas: Sequence[Task], targets: set[int]) -> bool:
    """Whether a slot has not served, although its version has. Such a replica may listen only while it has a lock."""
    waiting = [task for task in tasks if replicas and awaits_ports(task) and not task.must_listen]
    # After a failover, the slot of the passive replica has served before.
    slots = {place_of(task): task for task in (*waiting, *replicas, *filter(is_slow_to_listen, waiting))}
    return any(targets.isdisjoint(_ports_of(task, targets)) or _was_passive(task) for task in slots.values())


def _was_passive(task: Task) -> bool:
    """Whether the task opened its ports only after the longest wait had ended with a warning, in any release."""
    container = task.status.container
    has_waited = 0 < seconds_of(container.started_at) <= seconds_of(task.running_since_on_node) - LONG_TIMEOUT
    has_warning = is_up(task) and bool(task.status.error)
    return has_waited and has_warning and reported_ports(container).issuperset(task.predecessor_ports)
