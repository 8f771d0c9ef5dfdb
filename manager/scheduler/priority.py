"""Decides who gets scarce capacity: global tasks, then services with nothing running, then spare replicas.

The order also holds for tasks that the scheduler does not have yet: a global service's task for a node that has just
arrived, and the replacement of a task that waits for its `lost-after`. Their *claims* are placed in their turn and
released after the decision. They derive from the store, and never evict a running task.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import chain

from flota.manager.eligibility.demand import counted_as, reserves_resources
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.service_tasks import is_idle
from flota.specs.services.task_templates import example_task
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.claims import Scope, all_mounts, scope_of
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import RestartPolicy


class Priorities:
    """Orders tasks, and finds the claims that precede them."""

    def __init__(self, nodes: NodeSet, tables: ReadTables) -> None:
        self._nodes = nodes
        self._tables = tables
        # By service id: a model task of each active global service that reserves resources.
        self._global: dict[str, Task] = {}

    def note(self, service: Service) -> None:
        """Record a new or updated service."""
        self.forget(service.id)
        if not service.spec.HasField("global") or is_idle(service) or service.waits_for or service.gate.stage:
            return
        task = example_task(service)
        task.endpoint.spec.CopyFrom(service.spec.endpoint)
        if reserves_resources(task):
            self._global[service.id] = task

    def forget(self, service_id: str) -> None:
        """Drop a service's claims."""
        if self._global.pop(service_id, None) is not None:
            self._nodes.room += 1

    def split(self, tasks: Iterable[Task]) -> tuple[list[Task], list[Task], list[Task]]:
        """Return the global tasks, one task of each service that has nothing running, and the other tasks."""
        global_tasks, first, spare = [], [], []
        seen = set()
        for task in tasks:
            if not task.slot:
                global_tasks.append(task)
            elif task.service_id not in seen and self._has_nothing_running(task):
                first.append(task)
            else:
                spare.append(task)
            seen.add(task.service_id)
        return global_tasks, first, spare

    def most_urgent(self, tasks: Collection[Task], slow_at_once: int) -> Collection[Task]:
        """Keep the first `slow_at_once` tasks that have storage for each slot, because each is placed separately.

        A task that could take the capacity of one that is left out is left out too. The order stays the same.
        """
        slow = {task.id for task in tasks if any(scope_of(one.source) is Scope.SLOT for one in all_mounts(task))}
        if len(slow) <= slow_at_once:
            return tasks
        awaited = [task for task in tasks if task.room_after]
        later, has_rival = set(), False
        for task in chain(awaited, *self.split(task for task in tasks if not task.room_after)):
            slow_at_once -= task.id in slow
            if (task.id in slow and slow_at_once < 0) or (has_rival and reserves_resources(task)):
                later.add(task.id)
                has_rival = has_rival or reserves_resources(task)
        return [task for task in tasks if task.id not in later]

    def global_claims(self) -> Iterator[tuple[Task, list[str]]]:
        """Yield a model task of each global service, with the nodes on which its task is still to come."""
        for service_id, task in self._global.items():
            without = self._nodes.nodes.keys() - self._nodes.by_service.get(service_id, {}).keys()
            yield task, [node_id for node_id in sorted(without) if self._is_coming(service_id, node_id)]

    def lost_claims(self) -> list[Task]:
        """Return one task of each service that runs only on unreachable nodes, and will be replaced."""
        tasks = (task for node_id in sorted(self._nodes.down) for task in self._tables.tasks.by("node", node_id))
        by_service = {task.service_id: task for task in tasks if is_wanted(task) and task.slot and is_replica(task)}
        return [
            task
            for task in by_service.values()
            if reserves_resources(task) and self._has_nothing_running(task) and self._will_be_replaced(task)
        ]

    def _has_nothing_running(self, task: Task) -> bool:
        return self._nodes.down.issuperset(self._nodes.by_service.get(counted_as(task), ()))

    def _is_coming(self, service_id: str, node_id: str) -> bool:
        newest = max(self._tables.tasks.by("slot", (service_id, node_id)), key=slot_order, default=None)
        if newest is None:
            return True
        phase = classify(newest)
        return phase is Phase.PENDING or (phase in (Phase.STOPPED, Phase.LOST) and _restarts(newest))

    def _will_be_replaced(self, task: Task) -> bool:
        service = self._tables.services.get(task.service_id)
        if service is None or not _restarts(task) or not self._nodes.holds(task.id):
            return False
        if service.spec.lost_after.ByteSize():
            return not service.spec.lost_after.never
        return not any(cluster.spec.lost_after.never for cluster in self._tables.clusters)


def _restarts(task: Task) -> bool:
    return task.spec.restart.condition != RestartPolicy.CONDITION_NONE
