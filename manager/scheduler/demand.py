"""What a task asks of a node, read once for a whole group of identical tasks; and a node's countable things.

No decisions here. Generic resources follow SwarmKit's design/generic_resources.md: a node offers a count or names of a
kind, a task asks for a number of them, and is told what it got.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from flota.specs.limits import ALL_OF_NODE
from flota.specs.networks.policy import needs_enforcement
from flota.specs.rules.mounts import TEMPLATE
from flota.specs.services.worker_features import needed_feature
from flota.specs.volumes.copies import is_copied, is_leased
from flota.v1.features import ONE_OFF_TASKS, Feature
from flota.v1.network_options import PARENT_OPTION, is_encrypted, is_in_lan
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.task_states import is_one_off
from flota.v1.types_pb2 import GenericResource, PlacementStrategy, PortConfig, Resources

Port = tuple[int, int]
SPREAD = PlacementStrategy.PLACEMENT_STRATEGY_SPREAD
BINPACK = PlacementStrategy.PLACEMENT_STRATEGY_BINPACK
# Finds a network by its id.
FindNetwork = Callable[[str], Network | None]


@dataclass(frozen=True, slots=True)
class Binding:
    """A volume that keeps a task to the nodes with its data (homes.py)."""

    volume: str
    # Empty if its home answers, and has lost it.
    node_ids: tuple[str, ...]
    hostnames: tuple[str, ...]
    # The hostname of the node to which it is being moved; while it is `held`, the task gets no node at all.
    moves_to: str = ""
    held: bool = False
    # For users: why no node will do for now.
    obstacle: str = ""


@dataclass(frozen=True, slots=True)
class Demand:
    """One group's needs. CPU in billionths, memory in bytes, ports as (protocol, published port)."""

    service_id: str = ""
    version: int = 0
    cpu: int = 0
    memory: int = 0
    generic: tuple[tuple[str, int], ...] = ()
    ports: tuple[Port, ...] = ()
    constraints: tuple[str, ...] = ()
    platforms: tuple[tuple[str, str], ...] = ()
    preferences: tuple[str, ...] = ()
    # 0 = DEFAULT_REPLICAS_PER_NODE.
    max_replicas: int = 0
    # Its service is global, and runs on reserved nodes too.
    is_global: bool = False
    # Fill nodes one after the other instead of spreading; only for tasks that can fill a node.
    binpack: bool = False
    # Ids of services whose tasks it has to be beside, or away from (affinity.py).
    near: tuple[str, ...] = ()
    apart: tuple[str, ...] = ()
    # Named volumes whose nodes the task goes to, once there are some.
    volumes: tuple[str, ...] = ()
    homes: tuple[Binding, ...] = ()
    # A mount has copies or a lease, which an older worker would ignore.
    copies: bool = False
    # Likewise, it limits who may connect.
    policy: bool = False
    # Likewise, a setting of its container.
    feature: Feature | None = None
    # Network devices through which its networks are in the LAN.
    devices: tuple[str, ...] = ()
    # It is on a network that nodes carry as plain VXLAN, within a tunnel or not.
    plain_networks: bool = False
    # It adds nothing to the node that is asked about, or is a job for that very node: pressure does not count.
    despite_pressure: bool = False
    # It reserves no more memory than its predecessor did on the node that is asked about, so it may use the system's
    # reserve: tasks from before an upgrade or a promotion may have that.
    despite_reserve: bool = False
    # Its predecessor makes room for it on the node that is asked about, which may have more than the default already.
    despite_default_maximum: bool = False
    # Its volume has yet to leave the drained node that is asked about.
    despite_drain: bool = False
    # The flapping nodes to avoid, if this task replaces one that is still running.
    avoided: frozenset[str] = frozenset()

    @classmethod
    def of(
        cls,
        task: Task,
        strategy: "PlacementStrategy.ValueType" = SPREAD,
        find_network: FindNetwork = lambda network_id: None,
    ) -> "Demand":
        """Read a task's needs; `strategy` is the cluster's, for tasks that say nothing."""
        spec = task.spec
        reserved = spec.resources.reservations
        placement = spec.placement
        return cls(
            service_id=counted_as(task),
            version=task.spec_version.index,
            cpu=reserved.nano_cpus,
            memory=reserved.memory_bytes,
            generic=_asked(reserved.generic),
            ports=host_ports(task),
            constraints=tuple(placement.constraints),
            platforms=tuple((platform.os, platform.architecture) for platform in placement.platforms),
            preferences=tuple(
                preference.spread.descriptor for preference in placement.preferences if preference.HasField("spread")
            ),
            max_replicas=placement.max_replicas,
            is_global=not task.slot,
            binpack=(placement.strategy or strategy) == BINPACK and fills_nodes(task.spec),
            volumes=bound_volumes(task),
            copies=any(is_copied(mount) or is_leased(mount) for mount in spec.container.mounts),
            policy=needs_enforcement(task),
            feature=ONE_OFF_TASKS if is_one_off(task) else needed_feature(spec.container),
            devices=_devices(task, find_network),
            plain_networks=_has_plain_networks(task, find_network),
        )


def counted_as(task: Task) -> str:
    """The service among whose tasks it counts. A one-off task must not take a replica's place on a node."""
    return f"{task.service_id}/one-off" if is_one_off(task) else task.service_id


def fills_nodes(spec: TaskSpec) -> bool:
    """Whether a node is full after some number of such tasks; without that there is nothing to pack by."""
    reserved = spec.resources.reservations
    return bool(reserved.nano_cpus or reserved.memory_bytes or reserved.generic or spec.placement.max_replicas)


def bound_volumes(task: Task) -> tuple[str, ...]:
    """The volumes that a task follows. A task whose node is fixed (of a global service) follows none."""
    return () if task.node_id else followed_volumes(task)


def followed_volumes(task: Task) -> tuple[str, ...]:
    """The names of a task's volumes with node affinity."""
    return tuple(_expanded(one.source, task) for one in task.spec.container.mounts if one.volume_node_affinity)


def _devices(task: Task, find_network: FindNetwork) -> tuple[str, ...]:
    networks = filter(None, (find_network(attachment.target) for attachment in task.spec.networks))
    return tuple(sorted({one.spec.driver.options[PARENT_OPTION] for one in networks if is_in_lan(one.spec)}))


def _has_plain_networks(task: Task, find_network: FindNetwork) -> bool:
    ids = (*(one.target for one in task.spec.networks), *(one.network_id for one in task.networks))
    return any(not is_in_lan(one.spec) and not is_encrypted(one.spec) for one in filter(None, map(find_network, ids)))


def _expanded(name: str, task: Task) -> str:
    """A volume's name, with what a template in it may ask for (see flota.specs.rules.mounts)."""
    if "{{" not in name:
        return name
    values = {"Task.Slot": str(task.slot), "Service.Name": task.service_annotations.name, "Service.ID": task.service_id}
    return TEMPLATE.sub(lambda match: values[match[1]], name)


def _asked(generic: Iterable[GenericResource]) -> tuple[tuple[str, int], ...]:
    kinds: dict[str, int] = {}
    for thing in generic:
        kinds[thing.kind] = kinds.get(thing.kind, 0) + (1 if thing.name else thing.count)
    return tuple(sorted((kind, count) for kind, count in kinds.items() if count))


def host_ports(task: Task) -> tuple[Port, ...]:
    """The ports a task takes on its node itself."""
    ports = task.endpoint.ports or task.endpoint.spec.ports
    return tuple(
        (port.protocol, port.published_port)
        for port in ports
        if port.publish_mode == PortConfig.PUBLISH_MODE_HOST and port.published_port
    )


class GenericPool:
    """What is free of a node's generic resources."""

    __slots__ = ("_counts", "_names", "_offered")

    def __init__(self, resources: Resources) -> None:
        self._counts: dict[str, int] = {}
        self._names: dict[str, list[str]] = {}
        for thing in resources.generic:
            if thing.name:
                self._names.setdefault(thing.kind, []).append(thing.name)
            else:
                self._counts[thing.kind] = self._counts.get(thing.kind, 0) + thing.count
        kinds = self._names.keys() | self._counts.keys()
        self._offered = {kind: self._free(kind) for kind in kinds}

    def _free(self, kind: str) -> int:
        return max(len(self._names.get(kind, ())), self._counts.get(kind, 0))

    def has(self, asked: Iterable[tuple[str, int]]) -> bool:
        """Whether all that is asked for is free. A kind is offered by count or by names, names first."""
        return all(
            self._free(kind) >= (count if count != ALL_OF_NODE else max(1, self._offered.get(kind, 0)))
            for kind, count in asked
        )

    def is_free(self, thing: GenericResource) -> bool:
        """Whether exactly this, which was given to a task before, is free."""
        if thing.name:
            return thing.name in self._names.get(thing.kind, ())
        return self._counts.get(thing.kind, 0) >= thing.count

    def claim(self, asked: Iterable[tuple[str, int]]) -> list[GenericResource]:
        """Take what is asked for (`has` said it is there) and say what it is."""
        given: list[GenericResource] = []
        for kind, wanted in asked:
            count = wanted if wanted != ALL_OF_NODE else self._offered[kind]
            names = self._names.get(kind, [])
            if len(names) >= count:
                given += [GenericResource(kind=kind, name=name) for name in names[:count]]
                del names[:count]
            else:
                self._counts[kind] -= count
                given.append(GenericResource(kind=kind, count=count))
        return given

    def take(self, given: Iterable[GenericResource]) -> None:
        """Take exactly this: it was given to a task before."""
        for thing in given:
            if thing.name:
                names = self._names.get(thing.kind, [])
                if thing.name in names:
                    names.remove(thing.name)
            else:
                self._counts[thing.kind] = self._counts.get(thing.kind, 0) - thing.count

    def give_back(self, given: Iterable[GenericResource], offered: Mapping[tuple[str, str], bool]) -> None:
        """A task has ended. Names the node no longer offers are not free again."""
        for thing in given:
            if not thing.name:
                self._counts[thing.kind] = self._counts.get(thing.kind, 0) + thing.count
            elif offered.get((thing.kind, thing.name)):
                self._names.setdefault(thing.kind, []).append(thing.name)
