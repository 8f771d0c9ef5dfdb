"""Chooses the ports that a new task waits for, and those that it is expected to serve. Pure.

It waits for the ports that the service's replicas have in common. They are a guess, which prefers other replicas and
paces an update. Only the ports that the task's slot has served can fail an update (specs/rollout/serving.py).
"""

import copy
from collections.abc import Sequence

from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.readiness.guess.lapsed_ports import PortHistory
from flota.manager.store import ReadTables, tasks_of
from flota.specs.defaults import MONITOR_SECONDS
from flota.specs.networks.listening_ports import (
    EPHEMERAL_PORTS,
    LONG_TIMEOUT,
    exposed_ports,
    has_open_target,
    reported_ports,
    retargeted,
    tcp_ports,
)
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import Phase, classify, is_started_and_healthy, is_started_and_wanted
from flota.specs.rollout.monitoring import Result, monitor, ran_for, seconds_of
from flota.specs.services.service_tasks import place_of
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_presumed_lost, is_terminal, is_wanted
from flota.v1.objects_pb2 import Service, Task

# A task that failed or was stopped within so many seconds may have been about to open more ports.
_STARTED_AFTER = 60.0
# The same for a lost task, whose end is recorded only after the next boot.
_LOST_STARTED_AFTER = 1200.0


def guess_ports(service: Service, task: Task, world: World) -> Task:
    """Return a message that has only the port fields for this new task.

    Each version's tasks are read once for a `World`.
    """
    key = task.service_id, task.spec.SerializeToString(deterministic=True)
    if key not in world.port_guesses:
        world.port_guesses[key] = _VersionPorts(service, task, world.tables).in_slot
    return world.port_guesses[key](place_of(task))


class _VersionPorts:
    """What the stored tasks of a service say about the new tasks of one version."""

    def __init__(self, service: Service, task: Task, tables: ReadTables) -> None:
        stored = tables.services.get(service.id) or service
        tasks = sorted(tasks_of(tables, service.id, (Task.KIND_REPLICA, Task.KIND_CANARY)), key=slot_order)
        is_current = task.spec == stored.spec.task
        if not is_current:
            # An earlier version keeps its own target ports.
            task = next((other for other in reversed(tasks) if other.spec == task.spec and other.target_ports), task)
        history = PortHistory(stored, task, tasks)
        tasks = list(map(history.without_lapsed_ports, tasks))
        own = [other for other in tasks if other.spec == task.spec]
        self._inherited = history.inherited
        self._common = _common_ports(task, tasks, tables)
        self._targets = exposed_ports(self._common)
        self._deadline = max(stored.spec.update.deadline.seconds, stored.spec.rollback.deadline.seconds, 0)
        self._predecessors = _current_task_of_each_slot(tasks) if self._targets else {}
        self._is_served = any(map(self._served_ports, self._predecessors.values()))
        self._proven_ports = serving.ports_served_by_version(service if is_current else Service(), own)
        self._may_need_lock = any(
            is_wanted(other) and (self._is_passive(other) or _served_only_after_its_wait(other))
            for other in self._predecessors.values()
        )

    def in_slot(self, place: int | str) -> Task:
        choice = copy.deepcopy(self._common)
        served = awaited = self._targets.intersection(choice.awaited_ports)
        if (predecessor := self._predecessors.get(place)) is not None:
            choice.passive = self._is_served and self._is_passive(predecessor)
            served = set() if choice.passive else self._served_ports(predecessor) or awaited
        choice.served_ports[:] = sorted(served)
        choice.own_version_ports[:] = sorted((served | awaited) - self._inherited)
        if served or awaited:
            choice.listen_deadline = self._deadline
        # A start-first task that needs a lock has to start without it. The updater then waits for the version to serve.
        choice.must_listen = (
            bool(served & awaited) and served.isdisjoint(self._proven_ports) and not self._may_need_lock
        )
        return choice

    def _served_ports(self, task: Task) -> set[int]:
        return retargeted(serving.served_ports(task), exposed_ports(task), self._targets)

    def _is_passive(self, task: Task) -> bool:
        # The change may publish a port on which the task already listens.
        return serving.is_passive(task) and self._targets.isdisjoint(reported_ports(task.status.container))


def _current_task_of_each_slot(tasks: Sequence[Task]) -> dict[int | str, Task]:
    """Return each slot's task that serves, or else its wanted one, or else its newest. `tasks` are oldest first."""
    ranked = sorted(tasks, key=lambda task: (is_wanted(task), serving.is_serving(task)))
    return {place_of(task): task for task in ranked}


def _common_ports(task: Task, tasks: Sequence[Task], tables: ReadTables) -> Task:
    """Return a message with the port fields that are the same for all new tasks of this one's version."""
    choice = Task(target_ports=task.target_ports)
    if not tasks:
        return choice
    targets = exposed_ports(choice)
    started = list(filter(_has_started, tasks))
    own = [other for other in started if other.spec == task.spec and exposed_ports(other) == targets]
    current = [
        other
        for other in started
        if is_started_and_wanted(other) and classify(other, tables.nodes.get(other.node_id)) is not Phase.UNREACHABLE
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


def _served_only_after_its_wait(task: Task) -> bool:
    """Whether the task opened its ports only after the longest wait had ended with a warning, in any release."""
    container = task.status.container
    has_waited = 0 < seconds_of(container.started_at) <= seconds_of(task.running_since_on_node) - LONG_TIMEOUT
    has_warning = is_started_and_healthy(task) and bool(task.status.error)
    return has_waited and has_warning and reported_ports(container).issuperset(task.predecessor_ports)
