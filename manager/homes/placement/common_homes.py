"""Chooses the first node of new storage so that every service that mounts it will be able to run. Pure.

Volumes that one service mounts together need one node, even if other services create them first. The same holds for a
directory that flota creates for several services of a stack. The specs that a running deploy has not yet written are
included.
"""

from collections.abc import Iterable, Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.homes.placement import bind_homes
from flota.manager.homes.placement.planned_targets import pending_specs
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.constraints import constraints_hold, placement_selects
from flota.specs.nodes.node_names import node_name
from flota.specs.services.replicas import has_one_replica, max_replicas
from flota.specs.task_states import is_terminal
from flota.specs.volumes.claims import Kind, claims_of
from flota.specs.volumes.writers import is_global, is_only_writer, on_loss
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, NodeAvailability, OnLoss


def is_linked(task: Task, tables: ReadTables) -> bool:
    """Whether the task creates storage that other services will need."""
    return len(_group(task, tables)[1]) > 1


def linked_specs(task: Task, tables: ReadTables) -> list[ServiceSpec]:
    """The services that will have to run where the task creates its storage."""
    return _group(task, tables)[1]


def bindings(task: Task, tables: ReadTables) -> Iterator[Binding]:
    """Yield a binding if other services restrict the task's node. Applies only while its storage has no home."""
    names, specs = _group(task, tables)
    if len(specs) < 2:
        return
    usable = [node for node in tables.nodes if constraints_hold(task, node) and not _is_drained(node)]
    nodes = [node for node in usable if all(placement_selects(spec, node) for spec in specs)]
    for name in names:
        places = _places(name, specs, tables)
        if candidates := [node for node in nodes if node.id in places]:
            yield _binding(name, candidates)
            return
    if 0 < len(nodes) < len(usable):
        yield _binding(names[0], nodes)


def _group(task: Task, tables: ReadTables) -> tuple[list[str], list[ServiceSpec]]:
    service = tables.services.get(task.service_id) if not task.node_id else None
    if service is None:
        return [], []
    own = {mount.source for mount in _storage(service.spec, tables)}
    if max_replicas(service.spec) > 1:
        # For a service with several replicas, consider only the volumes that already have a single writer.
        own = {name for name in own if _has_writer(name, (one.spec for one in tables.services.by("volume", name)))}
    if not own or any(tables.volume_homes.by("name", name) for name in own) or bind_homes.homes_of(task, tables):
        return [], []
    return _linked(own, service, tables)


def _is_drained(node: Node) -> bool:
    return node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN


def _binding(name: str, nodes: list[Node]) -> Binding:
    return Binding(name, tuple(sorted(node.id for node in nodes)), tuple(sorted(map(node_name, nodes))))


def fixed_volumes(spec: ServiceSpec, tables: ReadTables) -> list[Mount]:
    """Return the volumes on a node's disk whose name has no template, except for caches and global services."""
    swarm = next((cluster.spec for cluster in tables.clusters), None)
    plain = (one for one in claims_of(spec) if one.kind is Kind.PLAIN and "{{" not in one.source)
    kept = (one.mount for one in plain if on_loss(one.mount, swarm) != OnLoss.ON_LOSS_EMPTY)
    return [] if is_global(spec) else [one for one in kept if not lineages.has_options(one.source, tables)]


def _storage(spec: ServiceSpec, tables: ReadTables) -> list[Mount]:
    """The mounts whose storage would be created empty on another node."""
    binds = claims_of(spec).binds.mounts if has_one_replica(spec) and not is_global(spec) else []
    return [*fixed_volumes(spec, tables), *(one for one in binds if one.bind_create_source and "{{" not in one.source)]


def _has_writer(name: str, specs: Iterable[ServiceSpec]) -> bool:
    return any(one.source == name and is_only_writer(spec, one) for spec in specs for one in spec.task.container.mounts)


def _linked(own: set[str], service: Service, tables: ReadTables) -> tuple[list[str], list[ServiceSpec]]:
    """Return the storage that must share a node with `own`, directly or transitively, and its services."""
    stack = service.spec.annotations.labels.get(STACK, "")
    known = {one.spec.annotations.name: one.spec for one in tables.services.by("stack", stack)} if stack else {}
    known |= {spec.annotations.name: spec for spec in pending_specs(service, tables)}
    names: list[str] = []
    specs: dict[str, ServiceSpec] = {}
    queue = sorted(own)
    for name in queue:
        known = {one.spec.annotations.name: one.spec for one in tables.services.by("volume", name)} | known
        naming = (spec for spec in known.values() if any(one.source == name for one in spec.task.container.mounts))
        users = [spec for spec in naming if any(one.source == name for one in _storage(spec, tables))]
        if _has_writer(name, users):
            names.append(name)
            specs |= {spec.annotations.name: spec for spec in users}
            queue += sorted({one.source for spec in users for one in _storage(spec, tables)}.difference(queue))
    return names, list(specs.values())


def _places(name: str, specs: list[ServiceSpec], tables: ReadTables) -> set[str]:
    """The ids of the nodes that have the storage, or a task that is about to create it."""
    if found := {home.node_id for home in tables.volume_homes.by("name", name)}:
        return found
    if holders := lineages.data_holders(name, tables) or tables.nodes.by("volume", name):
        return {node.id for node in holders}
    users = [spec.annotations.name for spec in specs if any(one.source == name for one in spec.task.container.mounts)]
    if found := {home.node_id for user in users if (home := bind_homes.stored_home(user, name, tables))}:
        return found
    services = filter(None, map(tables.services.by_name, users))
    return {task.node_id for one in services for task in tables.tasks.by("service", one.id) if not is_terminal(task)}
