"""Chooses the node on which a lost volume starts anew, empty or from a backup. Pure.

Several members of a cluster may wait at once. They choose in a fixed order, and each counts the choices before its own.
The remedies therefore fit together, and those that are left stay valid when one of them has been run.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from itertools import chain, filterfalse, islice
from typing import NamedTuple

from flota.manager.eligibility.eligibility import fits_now, next_task, selection_of, why_excluded
from flota.manager.eligibility.nodes import is_available
from flota.manager.eligibility.quorums import peer_services
from flota.manager.homes.placement import bind_homes, common_homes
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.constraints import affinities_of
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.services.quorums import has_members
from flota.specs.services.replicas import has_one_replica
from flota.specs.task_states import is_one_off
from flota.specs.volumes.claims import all_mounts
from flota.v1.objects_pb2 import Node, Service, Task

# The choice is made for each waiting task, so its cost is bounded: the number of tasks that are planned together, and
# of nodes that are checked for free capacity.
_MAX_PLANNED, _MAX_CHECKED = 16, 8
# Returns the names of a task's local volumes.
type VolumesOf = Callable[[Task], Collection[str]]


class _Rank(NamedTuple):
    """A node's place among the candidates. The best sorts first."""

    lacks_other_homes: bool
    lacks_other_volumes: bool
    excludes_other_users: bool
    missed_affinities: int
    members: int
    planned_members: int
    hostname: str

    @property
    def needs(self) -> tuple[bool, bool, bool, int]:
        """The parts that outrank free capacity."""
        return self.lacks_other_homes, self.lacks_other_volumes, self.excludes_other_users, self.missed_affinities


def node_for(name: str, task: Task, volumes_of: VolumesOf, tables: ReadTables) -> Node | None:
    """Return a node on which the task could run with a new volume `name`. All users of a volume get the same one."""
    first = min(_users(name, task, volumes_of, tables), key=lambda user: (_only_reads(user), _order(user)))
    waiting = _waiting_tasks(first, tables)
    plan = _Plan(volumes_of, tables)
    earlier = []
    for other in waiting:
        if other is first or name in volumes_of(other):
            continue
        if (node := plan.home_of(other)) is not None:
            plan.add(other, node)
        elif _order(other) < _order(first) and volumes_of(other) and not _only_reads(other):
            earlier.append(other)
    without_node: set[str] = set()
    for other in earlier:
        if other.service_id in without_node:
            continue
        if (node := plan.choose(min(volumes_of(other)), other)) is not None:
            plan.add(other, node)
        else:
            without_node.add(other.service_id)
    return plan.choose(name, first)


def is_member(task: Task, tables: ReadTables) -> bool:
    """Whether the task is one of several that each have their own data."""
    service = tables.services.get(task.service_id)
    return service is not None and (has_members(service.spec) or len(_member_services(service, tables)) > 1)


class _Candidates:
    """The nodes that a service may use. Its waiting tasks share them, so that each node is examined once."""

    def __init__(self, task: Task, usable: list[Node], tables: ReadTables) -> None:
        service = tables.services.get(task.service_id)
        self.member_ids = {member.id for member in _member_services(service, tables)} if service is not None else set()
        members = (member for id in self.member_ids for member in tables.tasks.by("service", id))
        self.members = Counter(member.node_id for member in members if member.node_id and runs_or_will_run(member))
        self.in_order = sorted(usable, key=lambda node: (self.members[node.id], node_name(node)))
        self._is_selected = selection_of(task)
        self._tables = tables
        self._verdicts: dict[tuple[str, int], bool] = {}

    def allows(self, task: Task, node: Node, planned: list[Task]) -> bool:
        """Whether the task may run on the node beside the planned tasks. Their list only ever grows."""
        key = node.id, len(planned)
        if key not in self._verdicts:
            is_selected = self._is_selected(node)
            self._verdicts[key] = is_selected and not why_excluded(task, node, self._tables, beside=planned)
        return self._verdicts[key]


class _Plan:
    """The nodes on which waiting tasks will start."""

    def __init__(self, volumes_of: VolumesOf, tables: ReadTables) -> None:
        self._volumes_of = volumes_of
        self._tables = tables
        self._usable = {node.id: node for node in filter(is_available, tables.nodes) if not lineages.is_read_only(node)}
        self._planned: dict[str, list[Task]] = {}
        self._candidates: dict[tuple[str, int], _Candidates] = {}

    def add(self, task: Task, node: Node) -> None:
        self._planned.setdefault(node.id, []).append(task)

    def home_of(self, task: Task) -> Node | None:
        """Return the node that is the home of one of the task's volumes, if it is still in the swarm."""
        stored = (home for name in self._volumes_of(task) for home in self._tables.volume_homes.by("name", name))
        return next(filter(None, (self._tables.nodes.get(home.node_id) for home in stored)), None)

    def choose(self, name: str, task: Task) -> Node | None:
        """Return the best node that may run the task beside the planned ones. One with free capacity comes first."""
        best = None
        for rank, node in islice(self._allowed(name, task), _MAX_CHECKED):
            best = best or (rank, node)
            if rank.needs != best[0].needs:
                break
            if fits_now(task, node, self._tables, self._planned.get(node.id, [])):
                return node
        return best[1] if best is not None else None

    def _candidates_of(self, task: Task) -> _Candidates:
        key = task.service_id, task.spec_version.index
        if key not in self._candidates:
            self._candidates[key] = _Candidates(task, list(self._usable.values()), self._tables)
        return self._candidates[key]

    def _allowed(self, name: str, task: Task) -> Iterator[tuple[_Rank, Node]]:
        """Yield the nodes that may run the task, the best first."""
        tables, volumes, candidates = self._tables, self._volumes_of(task), self._candidates_of(task)
        with_data = {node.id for node in lineages.data_holders(name, tables)}
        with_homes = {home.node_id for other in volumes for home in tables.volume_homes.by("name", other)}
        with_homes |= {home.node_id for home in bind_homes.homes_of(task, tables)}
        with_volumes = {node.id for other in volumes for node in lineages.data_holders(other, tables)}
        linked = [next_task(Service(spec=spec)) for spec in common_homes.linked_specs(task, tables)]
        users = (*linked, *_users(name, task, self._volumes_of, tables))
        selections = [selection_of(user) for user in users if user is not task]
        followed = {affinity.service for affinity in affinities_of(task.spec.placement.constraints) if affinity.same}

        def suits_other_users(node: Node) -> bool:
            return all(is_selected(node) for is_selected in selections)

        def is_allowed(node: Node) -> bool:
            return node.id not in with_data and candidates.allows(task, node, self._planned.get(node.id, []))

        def rank(node: Node) -> _Rank:
            planned = self._planned.get(node.id, [])
            planned_members = sum(other.service_id in candidates.member_ids for other in planned)
            return _Rank(
                lacks_other_homes=node.id not in with_homes,
                lacks_other_volumes=node.id not in with_volumes,
                excludes_other_users=not suits_other_users(node),
                missed_affinities=len(followed.difference(other.service_annotations.name for other in planned)),
                members=candidates.members[node.id] + planned_members,
                planned_members=planned_members,
                hostname=node_name(node),
            )

        # Only a few nodes have the task's data or planned tasks. The others are in order already, so most of a large
        # swarm is never ranked.
        involved = (with_homes | with_volumes | self._planned.keys()) & self._usable.keys()
        others = [node for node in candidates.in_order if node.id not in involved]
        runs = (
            sorted((self._usable[node_id] for node_id in sorted(involved)), key=rank),
            chain(filter(suits_other_users, others), filterfalse(suits_other_users, others)),
        )
        for node in heapq.merge(*(filter(is_allowed, run) for run in runs), key=rank):
            yield rank(node), node


def _order(task: Task) -> tuple[bool, int, str, int]:
    """Return the task's place in the order of choices.

    Older tasks choose first, so that a new one changes no remedy. A task that follows another service chooses after it.
    """
    follows = any(affinity.same for affinity in affinities_of(task.spec.placement.constraints))
    return follows, task.meta.created_index, task.service_annotations.name, task.slot


def _only_reads(task: Task) -> bool:
    return all(mount.read_only for mount in task.spec.container.mounts)


def _unplaced(service: Service, tables: ReadTables) -> list[Task]:
    tasks = tables.tasks.by("service", service.id) if all_mounts(service) else ()
    return [task for task in tasks if not task.node_id and runs_or_will_run(task) and not is_one_off(task)]


def _users(name: str, task: Task, volumes_of: VolumesOf, tables: ReadTables) -> list[Task]:
    """Return the task, and one waiting task of each other service that mounts the volume."""
    services = (service for service in tables.services.by("volume", name) if service.id != task.service_id)
    others = (min(_unplaced(service, tables), key=_order, default=None) for service in services)
    return [task, *(other for other in others if other is not None and name in volumes_of(other))]


def _waiting_tasks(task: Task, tables: ReadTables) -> list[Task]:
    """Return the tasks without a node that are planned together with this one, in their order."""
    service = tables.services.get(task.service_id)
    if service is None:
        return [task]
    for services in (_related_services(service, tables), _member_services(service, tables)):
        by_slot = {(other.service_id, other.slot): other for one in services for other in _unplaced(one, tables)}
        by_slot[task.service_id, task.slot] = task
        if len(by_slot) <= _MAX_PLANNED:
            break
    waiting = sorted(by_slot.values(), key=_order)
    position = next(index for index, other in enumerate(waiting) if other is task)
    start = position - position % _MAX_PLANNED
    return waiting[start : start + _MAX_PLANNED]


def _related_services(service: Service, tables: ReadTables) -> list[Service]:
    """Return the services that compete with this one for nodes: its stack, its quorum, and those of its affinities."""
    affinities = affinities_of(service.spec.task.placement.constraints)
    named = filter(None, (tables.services.by_name(affinity.service) for affinity in affinities))
    naming = tables.services.by("affinity", service.spec.annotations.name)
    return [service, *_in_stack_of(service, tables), *peer_services(service, tables), *named, *naming]


def _member_services(service: Service, tables: ReadTables) -> list[Service]:
    """Return the service and those that form a cluster with it: by a declared quorum, or by one stack and one image."""
    members = [service, *peer_services(service, tables)]
    if len(members) > 1 or not has_one_replica(service.spec):
        return members
    for other in _in_stack_of(service, tables):
        container = other.spec.task.container
        is_alike = container.image == service.spec.task.container.image and has_one_replica(other.spec)
        if is_alike and container.mounts and other.id != service.id:
            members.append(other)
    return members


def _in_stack_of(service: Service, tables: ReadTables) -> list[Service]:
    stack = service.spec.annotations.labels.get(STACK, "")
    return list(tables.services.by("stack", stack)) if stack else []
