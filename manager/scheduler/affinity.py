"""Resolves the affinity constraints `service.NAME==same-node` and `service.NAME==other-node` to service ids.

Anti-affinity is symmetric: a service also avoids the services that avoid it, whichever is placed first. Affinity
applies only at placement, and never evicts a running task. Docker has no such feature (requested in swarmkit#1442).
"""

from collections.abc import Iterable
from dataclasses import replace

from flota.manager.scheduler.demand import Demand
from flota.manager.scheduler.nodes import NodeSet
from flota.specs.constraints import affinities_of
from flota.v1.objects_pb2 import Service, Task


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
            self._nodes.room += 1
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

    def _recheck(self) -> None:
        """Recompute the services that others must be near. A new task of such a service may unblock pending tasks."""
        self._nodes.attracting = {
            self._ids[name] for names in self._near.values() for name in names if name in self._ids
        }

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


def _sorted(ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(ids))
