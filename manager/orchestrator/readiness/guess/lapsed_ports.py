"""Finds the ports that tasks have opened, but that oblige no later version. Pure.

A port has *lapsed* if one of these rules holds for every task that opened it:

1. The task has closed the port again, and gone on running.
2. The task's version has failed, and the last completed version had the port published or routed. That version has
   shown that the service works without it. Without such a version, the failed one is the only evidence.

A task *inherits* the ports that an earlier version has made it expected to serve. They never lapse through that task,
so a bad version cannot get rid of one.
"""

import copy
from collections.abc import Collection, Iterator, Sequence
from functools import cached_property

from flota.specs.networks.listening_ports import exposed_ports, reported_ports, retargeted, set_reported_ports
from flota.specs.networks.target_ports import target_ports_of
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import ended_by_itself
from flota.specs.rollout.monitoring import CRASH_LOOP_FAILURES, Result, is_crash_looping, monitor, stopped_at
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.service_tasks import is_another
from flota.v1.objects_pb2 import Service, Task


class PortHistory:
    """The ports that a service's stored tasks oblige the version of `task` to open, in that version's numbers."""

    def __init__(self, service: Service, task: Task, tasks: Sequence[Task]) -> None:
        self._service = service
        self._targets = exposed_ports(task)
        self._failed = {other.id for other in _of_failed_versions(service, task, tasks)}
        self._valid: set[int] = set()
        # The valid ports that the version of `task` has not introduced itself.
        self.inherited: set[int] = set()
        by_id = {other.id: other for other in tasks}
        for other in tasks:
            expected = _expected(other) - withdrawn_ports(other, by_id.get(other.replaces))
            inherited = expected.difference(other.own_version_ports)
            own = expected | reported_ports(other.status.container)
            valid = inherited | (own - self._lapsed_among(own, other))
            self._valid |= self._renumbered(valid, other)
            self.inherited |= self._renumbered(inherited if other.spec == task.spec else valid, other)

    def without_lapsed_ports(self, task: Task) -> Task:
        """Return the task, or a copy that has neither opened nor waited for any lapsed port."""
        reported = reported_ports(task.status.container)
        unknown = reported.union(task.served_ports, task.awaited_ports) - self._valid
        lapsed = {port for port in unknown if self._renumbered({port}, task).isdisjoint(self._valid)}
        if not task.status.container.stopped_listening:
            lapsed &= exposed_ports(task)
        if not lapsed:
            return task
        changed = copy.deepcopy(task)
        set_reported_ports(changed.status.container, reported - lapsed)
        for ports in (changed.served_ports, changed.awaited_ports, changed.predecessor_ports):
            ports[:] = sorted(set(ports) - lapsed)
        changed.must_listen &= bool(_expected(changed))
        return changed

    def _lapsed_among(self, ports: set[int], task: Task) -> set[int]:
        """Return those of a task's ports that have lapsed, unless it has inherited them."""
        if task.status.container.stopped_listening:
            return ports
        if task.id not in self._failed:
            return set()
        completed_targets = self._completed_targets
        return ports & retargeted(completed_targets, completed_targets, exposed_ports(task)) & exposed_ports(task)

    @cached_property
    def _completed_targets(self) -> set[int]:
        """The published and routed ports of the last completed version, whose tasks may have left the history."""
        spec = serving.completed_spec(self._service)
        return set() if spec is None else exposed_ports(Task(target_ports=target_ports_of(spec)))

    def _renumbered(self, ports: set[int], task: Task) -> set[int]:
        return ports | retargeted(ports, exposed_ports(task), self._targets) if ports else ports


def withdrawn_ports(task: Task, predecessor: Task | None) -> set[int]:
    """Return the ports expected of a task that its predecessor has turned out not to serve."""
    if predecessor is None or not task.served_ports:
        return set()
    kept = _expected(predecessor)
    if not predecessor.status.container.stopped_listening:
        kept |= reported_ports(predecessor.status.container)
    if kept.issuperset(task.served_ports):
        return set()
    return set(task.served_ports) - retargeted(kept, exposed_ports(predecessor), exposed_ports(task))


def _expected(task: Task) -> set[int]:
    awaited = exposed_ports(task).intersection(task.awaited_ports) if task.must_listen else set()
    return awaited.union(task.served_ports)


def _of_failed_versions(service: Service, task: Task, tasks: Collection[Task]) -> Iterator[Task]:
    """Yield the tasks of the versions that were given up for a fault.

    A version whose update has completed may exit by design, so only a crash loop counts, in a rollback from it.
    """
    completed = {other.id for other in serving.of_completed_version(service, tasks)}
    versions: dict[bytes, list[Task]] = {}
    for other in tasks:
        if other.spec != task.spec and is_another(other.spec, service.spec.task):
            versions.setdefault(other.spec.SerializeToString(deterministic=True), []).append(other)
    for version in versions.values():
        has_fault = any(monitor(other, 0.0, now=0.0, strict=True).result is Result.FAILED for other in version)
        has_started = any(other.HasField("running_since") for other in version)
        if is_rolling_back(service) and _has_crash_loop(version):
            yield from version
        elif has_fault or not has_started or is_rolling_back(service):
            yield from (other for other in version if other.id not in completed)


def _has_crash_loop(version: Collection[Task]) -> bool:
    """Whether a version's tasks, in all slots together, have kept exiting."""
    # Only the last exits matter. With all tasks as each one's history, the cost would be quadratic.
    exits = sorted(filter(ended_by_itself, version), key=stopped_at)[-CRASH_LOOP_FAILURES:]
    return any(is_crash_looping(task, exits) for task in version)
