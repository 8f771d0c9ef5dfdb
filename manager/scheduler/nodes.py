"""The scheduler's picture of the nodes: what is free on each, and how many tasks of each service it has.

Kept up to date from events, each in time independent of the number of nodes and tasks. It decides nothing. A task
holds its node's resources from ASSIGNED until it has stopped; it counts for ranking only while it is wanted (SwarmKit's
NodeInfo). A task whose slot has a younger one, which is to take its place (start-first), is on its way out: it counts
for every filter, but not for ranking, so that updates leave services as evenly spread as stopping first would.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from flota.manager.availability import availability, stable_from
from flota.manager.clock import seconds
from flota.manager.scheduler.demand import Demand, GenericPool, Port, counted_as, host_ports
from flota.manager.scheduler.network_partitions import Sides
from flota.specs.constraints import is_admitted, node_fits
from flota.specs.networks.required_tunnels import ALONE, standing_of
from flota.specs.node_memory import allocatable
from flota.specs.sort_keys import creation_order
from flota.v1 import features
from flota.v1.network_devices import has_device
from flota.v1.objects_pb2 import Cluster, Node, Task
from flota.v1.platforms import platform_fits
from flota.v1.task_states import is_one_off, is_presumed_lost
from flota.v1.types_pb2 import GenericResource, NodeAvailability, NodeState, NodeTunnels, TaskState

# Seconds a failure counts, and how many make a node the last choice (SwarmKit's monitorFailures and maxFailures).
FAILURES_COUNT_FOR = 300.0
TOO_MANY_FAILURES = 5

ServiceVersion = tuple[str, int]


@dataclass(slots=True)
class Held:
    """What one task holds on its node."""

    node_id: str
    service_id: str
    cpu: int
    memory: int
    ports: tuple[Port, ...]
    generic: tuple[GenericResource, ...]
    active: bool
    leaving: bool = False

    @classmethod
    def of(cls, task: Task, *, active: bool) -> "Held":
        """What a task with a node holds, or held."""
        reserved = task.spec.resources.reservations
        cpu, memory, given = reserved.nano_cpus, reserved.memory_bytes, tuple(task.assigned_generic)
        return cls(task.node_id, counted_as(task), cpu, memory, host_ports(task), given, active)


class NodeInfo:
    """One node as the scheduler sees it. CPU (billionths) and memory (bytes) are what is free."""

    __slots__ = (
        "active",
        "available",
        "cpu",
        "failures",
        "generic",
        "id",
        "memory",
        "node",
        "offered",
        "ports",
        "ready",
        "version",
    )

    def __init__(self, node: Node) -> None:
        self.id = node.id
        self.active = 0
        self.ports: dict[Port, int] = {}
        self.failures: dict[ServiceVersion, list[float]] = {}
        self.describe(node, ())

    @property
    def volumes(self) -> frozenset[str]:
        """Names of the volumes it has."""
        return frozenset(volume.name for volume in self.node.description.volumes)

    def describe(self, node: Node, held: Iterable[Held]) -> None:
        """Take over what the node now says of itself; `held` is what its tasks hold."""
        self.node = node
        self.version = node.meta.version.index
        self.available = (
            node.status.state == NodeState.NODE_STATE_READY
            and availability(node) == NodeAvailability.NODE_AVAILABILITY_ACTIVE
        )
        # Under pressure it keeps what it has; more would hurt that, too.
        self.ready = self.available and not node.description.pressures
        resources = node.description.resources
        self.cpu = resources.nano_cpus
        self.memory = allocatable(node.description)
        self.generic = GenericPool(resources)
        self.offered = {(thing.kind, thing.name): True for thing in resources.generic if thing.name}
        for one in held:
            self.cpu -= one.cpu
            self.memory -= one.memory
            self.generic.take(one.generic)

    @property
    def memory_with_reserve(self) -> int:
        """What is free if the system's reserve counts, too."""
        return self.memory + self.node.description.system_reserve_bytes

    def recent_failures(self, of: ServiceVersion, now: float) -> int:
        """How many tasks of this service version failed here in the last five minutes."""
        times = self.failures.get(of)
        if not times:
            return 0
        while times and times[0] < now - FAILURES_COUNT_FOR:
            times.pop(0)
        if not times:
            del self.failures[of]
        return len(times)


class NodeSet:
    """All nodes, and what every task holds."""

    def __init__(self) -> None:
        self.nodes: dict[str, NodeInfo] = {}
        # Active tasks: service -> node -> count.
        self.by_service: dict[str, dict[str, int]] = {}
        # Those of them that are on their way out.
        self.leaving: dict[str, dict[str, int]] = {}
        # Service versions that failed somewhere lately.
        self.failed: set[ServiceVersion] = set()
        # Named volumes: on which nodes they are.
        self.holders: dict[str, set[str]] = {}
        # Changes whenever it may matter which nodes pass the filters that do not depend on tasks.
        self.epoch = 0
        # Changes whenever a task that found no node may find one.
        self.room = 0
        # Services beside whose tasks others want to be: one more of theirs is room for those.
        self.attracting: set[str] = set()
        # Tasks that are set aside, by node: a node that returns takes no others until it is known which of them run on.
        self.set_aside: dict[str, set[str]] = {}
        self._tunnels = NodeTunnels.NODE_TUNNELS_UNSPECIFIED
        self._sides = Sides()
        # An epoch, and the oldest node in it.
        self._oldest = (-1, "")
        self._stable_from: dict[str, float] = {}
        self._held: dict[str, Held] = {}
        self._on_node: dict[str, set[str]] = {}

    def put_node(self, node: Node) -> None:
        """A node is new or has changed."""
        info = self.nodes.get(node.id)
        before = info.volumes if info is not None else frozenset()
        if info is None:
            info = self.nodes[node.id] = NodeInfo(node)
        self._note_volumes(node.id, before, frozenset(volume.name for volume in node.description.volumes))
        held = [self._held[task_id] for task_id in self._on_node.get(node.id, ())]
        info.describe(node, held)
        self._sides.put(node, self._tunnels)
        if at := stable_from(node):
            self._stable_from[node.id] = at
        self.epoch += 1
        self.room += 1

    def put_cluster(self, cluster: Cluster | None) -> None:
        """The cluster may have changed."""
        if cluster is not None and cluster.spec.node_tunnels != self._tunnels:
            self._tunnels = cluster.spec.node_tunnels
            for info in self.nodes.values():
                self._sides.put(info.node, self._tunnels)
            self.epoch += 1
            self.room += 1

    def is_cut_off(self, info: NodeInfo) -> bool:
        """Whether the node is apart from all others. Not the oldest: no join takes a swarm's first machine from it."""
        if info.node.description.reach.HasField("key") or standing_of(info.node, self._tunnels) != ALONE:
            return False
        if self._oldest[0] != self.epoch:
            oldest = min(self.nodes.values(), key=lambda one: (creation_order(one.node.meta), one.id))
            self._oldest = self.epoch, oldest.id
        return info.id != self._oldest[1]

    def last_choice(self, demand: Demand, now: float) -> set[str]:
        """The nodes that get such a task only if no other can take it."""
        found, nodes = self.flapping(now), self.nodes
        if demand.plain_networks:
            found |= self._sides.last_choice(lambda one: nodes[one].active, lambda one: self.is_cut_off(nodes[one]))
        return found

    def flapping(self, now: float) -> set[str]:
        """The nodes that were lost again and again a short while ago; none if that is true of most."""
        for node_id in [node_id for node_id, at in self._stable_from.items() if at <= now]:
            del self._stable_from[node_id]
            self.room += 1
        if len(self._stable_from) > max(1, len(self.nodes) // 2):
            # Then the network is at fault, and avoiding them would gather all replicas on the few others.
            return set()
        return set(self._stable_from)

    @property
    def next_stable(self) -> float | None:
        """When the next node is steady again (wall seconds); it may be over."""
        return min(self._stable_from.values(), default=None)

    def _note_presumed_lost(self, task_id: str, node_id: str, is_so: bool) -> None:
        there = self.set_aside.get(node_id)
        if is_so and there is None:
            self.set_aside[node_id] = {task_id}
            self.epoch += 1
        elif is_so and there is not None:
            there.add(task_id)
        elif there is not None and task_id in there:
            there.remove(task_id)
            if not there:
                del self.set_aside[node_id]
                self.epoch += 1
                self.room += 1

    def drop_node(self, node_id: str) -> None:
        """A node is gone; what its tasks hold is forgotten."""
        self._sides.remove(node_id)
        info = self.nodes.pop(node_id, None)
        if info is not None:
            self._note_volumes(node_id, info.volumes, frozenset())
        for task_id in list(self._on_node.get(node_id, ())):
            self.release(task_id)
        self._stable_from.pop(node_id, None)
        self.epoch += 1

    def _note_volumes(self, node_id: str, before: frozenset[str], now: frozenset[str]) -> None:
        for name in before - now:
            self.holders[name].discard(node_id)
            if not self.holders[name]:
                del self.holders[name]
        for name in now - before:
            self.holders.setdefault(name, set()).add(node_id)

    def has_volumes(self, node_id: str, names: Iterable[str]) -> bool:
        """Whether the node has all of these volumes that any node has."""
        return all(node_id in self.holders.get(name, (node_id,)) for name in names)

    def hostnames_of(self, volume: str) -> list[str]:
        """Where a volume is, for people."""
        return sorted(self.nodes[one].node.description.hostname or one for one in self.holders.get(volume, ()))

    def put_task(self, task: Task) -> None:
        """A task is new or has changed: account for what it holds."""
        state = task.status.state
        holds = TaskState.TASK_STATE_ASSIGNED <= state <= TaskState.TASK_STATE_RUNNING and bool(task.node_id)
        held = self._held.get(task.id)
        if not holds:
            if held is not None:
                self.release(task.id)
            return
        active = task.desired_state <= TaskState.TASK_STATE_COMPLETE
        if self.set_aside or not active:
            self._note_presumed_lost(task.id, task.node_id, is_presumed_lost(task))
        if held is not None and held.node_id == task.node_id:
            if held.active != active:
                held.active = active
                self._count(held, 1 if active else -1)
                self.room += 1
            return
        if task.node_id not in self.nodes:
            return
        info, held = self.nodes[task.node_id], Held.of(task, active=active)
        info.generic.take(held.generic)
        self._hold(task.id, info, held)

    def keep(self, holder: str, room: Held) -> bool:
        """Hold room for a task to come, until `release(holder)`. False if not all of it is free."""
        info = self.nodes.get(room.node_id)
        if (
            info is None
            or room.cpu > max(info.cpu, 0)
            or room.memory > max(info.memory_with_reserve, 0)
            or any(port in info.ports for port in room.ports)
            or not all(map(info.generic.is_free, room.generic))
        ):
            return False
        info.generic.take(room.generic)
        self._hold(holder, info, room)
        return True

    def assume(self, task_id: str, info: NodeInfo, demand: Demand) -> tuple[GenericResource, ...]:
        """A task of this demand was given to a node: account for it before anything is committed."""
        given = tuple(info.generic.claim(demand.generic)) if demand.generic else ()
        self._hold(
            task_id, info, Held(info.id, demand.service_id, demand.cpu, demand.memory, demand.ports, given, True)
        )
        return given

    def _hold(self, task_id: str, info: NodeInfo, held: Held) -> None:
        self._held[task_id] = held
        on_node = self._on_node.get(info.id)
        if on_node is None:
            self._on_node[info.id] = {task_id}
        else:
            on_node.add(task_id)
        info.cpu -= held.cpu
        info.memory -= held.memory
        for port in held.ports:
            info.ports[port] = info.ports.get(port, 0) + 1
        if held.active:
            self._count(held, 1)

    def note_leaving(self, task_id: str, leaving: bool) -> None:
        """Whether a task is on its way out because another is to take its place."""
        held = self._held.get(task_id)
        if held is None or held.leaving == leaving:
            return
        held.leaving = leaving
        if held.active:
            self._count_leaving(held, 1 if leaving else -1)

    def _count(self, held: Held, by: int) -> None:
        info = self.nodes.get(held.node_id)
        if info is not None:
            info.active += by
        _add(self.by_service.setdefault(held.service_id, {}), held.node_id, by)
        self.forget_service(held.service_id)
        if held.leaving:
            self._count_leaving(held, by)
        if by > 0 and held.service_id in self.attracting:
            self.room += 1

    def _count_leaving(self, held: Held, by: int) -> None:
        counts = self.leaving.setdefault(held.service_id, {})
        _add(counts, held.node_id, by)
        if not counts:
            del self.leaving[held.service_id]

    def release(self, task_id: str, *, is_news: bool = True) -> None:
        """The task holds nothing any longer: it stopped, is gone, or was not assigned after all.

        Without `is_news`, tasks that found no node are not tried again.
        """
        held = self._held.pop(task_id, None)
        if held is None:
            return
        self._on_node[held.node_id].discard(task_id)
        self._note_presumed_lost(task_id, held.node_id, False)
        if held.active:
            self._count(held, -1)
        info = self.nodes.get(held.node_id)
        if info is not None:
            info.cpu += held.cpu
            info.memory += held.memory
            info.generic.give_back(held.generic, info.offered)
            for port in held.ports:
                info.ports[port] -= 1
                if not info.ports[port]:
                    del info.ports[port]
        self.room += is_news

    @contextmanager
    def without(self, task_id: str) -> Iterator[None]:
        """As if a task that holds something held nothing: for a look at what would be then."""
        held, room = self._held[task_id], self.room
        self.release(task_id)
        try:
            yield
        finally:
            info = self.nodes[held.node_id]
            info.generic.take(held.generic)
            self._hold(task_id, info, held)
            self.room = room

    def forget_service(self, service_id: str) -> None:
        """Drop the counts of a service if it has no tasks left that count."""
        if not self.by_service.get(service_id, True):
            del self.by_service[service_id]

    def holds(self, task_id: str) -> bool:
        """Whether the task is accounted for."""
        return task_id in self._held

    def note_failure(self, task: Task) -> None:
        """Count a task's failure against its node. One stuck task suffices to prefer other nodes."""
        info = self.nodes.get(task.node_id)
        if info is not None and task.service_id and not is_one_off(task):
            of = (task.service_id, task.spec_version.index)
            when = seconds(task.status.applied_at if task.status.HasField("applied_at") else task.status.timestamp)
            info.failures.setdefault(of, []).extend([when] * (TOO_MANY_FAILURES if task.status.stuck else 1))
            self.failed.add(of)

    def forget_failures(self, now: float) -> None:
        """Drop failures that are too old to count."""
        self.failed = {of for of in self.failed if any(info.recent_failures(of, now) for info in self.nodes.values())}


def _add(counts: dict[str, int], key: str, by: int) -> None:
    """Change a count; what is none is left out."""
    left = counts.get(key, 0) + by
    if left:
        counts[key] = left
    else:
        counts.pop(key, None)


def affinity_fits(demand: Demand, info: NodeInfo, nodes: NodeSet) -> bool:
    """Whether the tasks on a node satisfy the demand's affinity and anti-affinity."""
    for service_id in demand.apart:
        if nodes.by_service.get(service_id, {}).get(info.id):
            return False
    for service_id in demand.near:
        counts = nodes.by_service.get(service_id, {})
        if not counts.get(info.id) and (counts or service_id != demand.service_id):
            return False
    return True


def has_data(demand: Demand, info: NodeInfo, nodes: NodeSet) -> bool:
    """Whether the node has the volumes that the task follows."""
    is_home = all(info.id in home.node_ids and not home.held for home in demand.homes)
    return is_home and nodes.has_volumes(info.id, demand.volumes)


def missing_devices(demand: Demand, info: NodeInfo) -> list[str]:
    """The network devices that the demand's networks in the LAN need and a node lacks."""
    there = info.node.description.network_devices
    return [one for one in demand.devices if not has_device(there, one)]


def fullness(info: NodeInfo) -> float:
    """How much of a node is reserved: of CPU or memory, whichever is more; 0 to 1 (and over, if it shrank)."""
    cpu, memory = info.node.description.resources.nano_cpus, allocatable(info.node.description)
    return max(1 - info.cpu / cpu if cpu else 0.0, 1 - info.memory / memory if memory else 0.0)


def statically_fits(demand: Demand, info: NodeInfo, nodes: NodeSet) -> bool:
    """Whether a node passes the filters that do not depend on what runs there."""
    return (
        info.ready
        and info.id not in nodes.set_aside
        and info.id not in demand.avoided
        and (not (demand.volumes or demand.homes) or has_data(demand, info, nodes))
        and (not demand.constraints or node_fits(demand.constraints, info.node))
        and is_admitted(demand.constraints, info.node, is_global=demand.is_global)
        and platform_fits(demand.platforms, info.node)
        and (not demand.copies or info.node.description.copies_volumes)
        and (not demand.policy or info.node.description.enforces_policy)
        and (demand.feature is None or features.supports(info.node, demand.feature))
        and (not demand.devices or not missing_devices(demand, info))
        and not (demand.plain_networks and nodes.is_cut_off(info))
    )
