"""Resolves the affinity constraints `service.NAME==same-node` and `service.NAME==other-node` to service ids.

Anti-affinity is symmetric: a service also avoids the services that avoid it, whichever is placed first. The
rebalancer moves running tasks that break an affinity. Docker has no such feature (requested in swarmkit#1442).
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.specs.constraints import Affinity, affinities_of
from flota.specs.services.service_tasks import is_asleep, is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState


class Affinities:
    """The affinities between services, updated from service events."""

    def __init__(self, nodes: NodeSet) -> None:
        self._nodes = nodes
        self._ids: dict[str, str] = {}
        self._names: dict[str, str] = {}
        # By service id, the names of the services that it avoids or must be near. `_avoided_by` is the reverse index.
        self._avoids: dict[str, frozenset[str]] = {}
        self._near: dict[str, frozenset[str]] = {}
        self._avoided_by: dict[str, set[str]] = {}

    def note(self, service: Service) -> None:
        """Record a new or updated service."""
        name = service.spec.annotations.name
        if self._ids.get(name) != service.id:
            self._ids[name] = service.id
            self._names[service.id] = name
            self._recheck()
        wanted = affinities_of(service.spec.task.placement.constraints)
        avoids = frozenset(each.service for each in wanted if not each.same)
        near = frozenset(each.service for each in wanted if each.same)
        if avoids != self._avoids.get(service.id, frozenset()):
            self._set_avoids(service.id, avoids)
        if near != self._near.get(service.id, frozenset()):
            self._near[service.id] = near
            self._recheck()

    def forget(self, service_id: str) -> None:
        """Drop a removed service."""
        self._ids.pop(self._names.pop(service_id, ""), None)
        self._set_avoids(service_id, frozenset())
        self._near.pop(service_id, None)
        self._recheck()

    def _set_avoids(self, service_id: str, names: frozenset[str]) -> None:
        for name in self._avoids.pop(service_id, ()):
            self._avoided_by[name].discard(service_id)
            if not self._avoided_by[name]:
                del self._avoided_by[name]
        for name in names:
            self._avoided_by.setdefault(name, set()).add(service_id)
        if names:
            self._avoids[service_id] = names
        self._nodes.room += 1

    def _recheck(self) -> None:
        """Recompute the services that others must be near. A new task of such a service may unblock pending tasks."""
        self._nodes.attracting = {
            self._ids[name] for names in self._near.values() for name in names if name in self._ids
        }

    def has_followers(self, service_id: str, node_id: str) -> bool:
        """Whether the node has tasks of another service that must be beside this one."""
        return service_id in self._nodes.attracting and any(
            follower != service_id and self._names[service_id] in names and self._nodes.replicas(follower, node_id)
            for follower, names in self._near.items()
        )

    def is_circular(self, service_id: str) -> bool:
        """Whether the service must be beside another that, directly or not, must be beside it."""
        reached: set[str] = set()
        unvisited = [service_id]
        while unvisited:
            follower = unvisited.pop()
            followed = {self._ids[name] for name in self._near.get(follower, ()) if name in self._ids} - {follower}
            unvisited += followed - reached
            reached |= followed
        return service_id in reached

    def of(self, task: Task, demand: Demand) -> Demand:
        """Return the demand with the task's affinities, and with other services' anti-affinities to it."""
        constraints = task.spec.placement.constraints
        avoiding = self._avoided_by.get(task.service_annotations.name, ())
        if not avoiding and not any("service." in expression for expression in constraints):
            return demand
        wanted = affinities_of(constraints)
        apart = {self._ids[each.service] for each in wanted if not each.same and each.service in self._ids}
        # An unknown service gets an id that matches nothing, so no node satisfies the affinity.
        near = {self._ids.get(each.service, f"no service {each.service}") for each in wanted if each.same}
        return replace(demand, near=_sorted(near), apart=_sorted(apart | set(avoiding)))


def broken_affinities(service: Service, tables: ReadTables) -> list[tuple[Task, Affinity]]:
    """Return the service's tasks that break one of its affinities, each with that affinity.

    Jobs and sleeping services are expected to have no task at times.
    """
    broken = []
    for affinity in affinities_of(service.spec.task.placement.constraints):
        other = tables.services.by_name(affinity.service)
        counts = Counter(task.node_id for task in (_staying(other, tables) if other is not None else ()))
        if other is not None and not counts and (other.id == service.id or is_job(other) or is_asleep(other)):
            continue
        if other is None or other.id != service.id:
            occupied = set(counts)
        elif affinity.same:
            occupied = {max(sorted(counts), key=counts.__getitem__)}
        else:
            occupied = {node_id for node_id, count in counts.items() if count > 1}
        # A task that an update has not reached is bound only by its own constraints.
        tasks = [
            task for task in _staying(service, tables) if affinity in affinities_of(task.spec.placement.constraints)
        ]
        broken += [(task, affinity) for task in tasks if (task.node_id in occupied) != affinity.same]
    return broken


def _staying(service: Service, tables: ReadTables) -> list[Task]:
    """Return the service's replicas that have a node, and are not being replaced."""
    tasks = [
        task
        for task in tables.tasks.by("service", service.id)
        if is_replica(task)
        and is_wanted(task)
        and TaskState.TASK_STATE_ASSIGNED <= task.status.state <= TaskState.TASK_STATE_RUNNING
    ]
    replaced = {task.replaces for task in tasks}
    return [task for task in tasks if task.id not in replaced]


def _sorted(ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(ids))
