"""Decides whether the replicas of a service share one directory of a local volume. Pure.

A volume in `Service.shared_volumes` has a home, as a single writer's has. Replicas that are spread over several
directories are members of a cluster, and are never gathered. See docs/reference/volumes.md.
"""

from itertools import islice

from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.eligibility.nodes import is_available
from flota.manager.homes.placement.users import is_written_alone, mounts_of
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.specs.constraints import names_a_node
from flota.specs.messages.diagnostics import Wording, setting
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.services.service_tasks import undoes_scaling
from flota.specs.services.task_templates import example_task, expand
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import is_global, is_only_writer, on_loss
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import Mount, OnLoss


def is_shared(name: str, service: Service, tables: ReadTables) -> bool:
    """Whether the service has several replicas that stay with one directory of the volume."""
    return name in service.shared_volumes and not _is_apart(service) and name in of_replicas(service, tables)


def of_replicas(service: Service, tables: ReadTables) -> dict[str, Mount]:
    """Return the local volumes that several replicas write to under one name, except for caches."""
    spec = service.spec
    swarm = next((cluster.spec for cluster in tables.clusters), None)
    found = {}
    for mount in () if is_global(spec) else claims_of(spec).volumes.written.mounts:
        if is_only_writer(spec, mount) or mount.volume_driver.options or on_loss(mount, swarm) == OnLoss.ON_LOSS_EMPTY:
            continue
        name = expand(mount.source, example_task(service, 1), None) if "{{" in mount.source else mount.source
        if not lineages.has_options(name, tables):
            found[name] = mount
    return found


def _is_apart(service: Service) -> bool:
    return service.spec.task.placement.max_replicas == 1


def after_change(before: Service | None, after: Service, tables: ReadTables) -> list[str]:
    """Return the `shared_volumes` of a changed service. Those of the former spec stay, as it may be rolled back to."""
    shared = {name for name in after.shared_volumes if mounts_of(name, after) or mounts_of(name, before or after)}
    if not _is_apart(after):
        shared.update(name for name in _newly_given(before, after, tables) if len(_places(name, after, tables)) <= 1)
    return sorted(shared)


def observed(service: Service, tables: ReadTables) -> list[str]:
    """Return the `shared_volumes` that the nodes of the replicas imply, for replicas that were placed without them."""
    shared = set(service.shared_volumes)
    is_pinned = names_a_node(service.spec.task.placement.constraints)
    volumes = of_replicas(service, tables)
    for name in {*volumes, *shared}:
        node_ids = _nodes_of_replicas(name, service, tables)
        if "" in node_ids or not node_ids:
            continue
        if len(node_ids) > 1:
            shared.discard(name)
        elif name in volumes and not _is_apart(service) and (is_pinned or _has_one_directory(name, service, tables)):
            shared.add(name)
    return sorted(shared)


def _has_one_directory(name: str, service: Service, tables: ReadTables) -> bool:
    """Whether only the replicas' node has the data. Without any, they may merely have left a node for a while."""
    has_been_spread = len(tables.nodes.by("volume", name)) > 1 and not any(lineages.data_holders(name, tables))
    return len(_places(name, service, tables)) == 1 and not has_been_spread


def refusal(before: Service | None, after: Service, tables: ReadTables) -> Wording:
    """Return why the change would split a volume, or "". `tables` contain all changes of the deploy."""
    if before is not None and undoes_scaling(before, after):
        return ""
    for name, mount in _newly_given(before, after, tables).items():
        places = _places(name, after, tables)
        if len(places) > 1 or (before is not None and name in before.shared_volumes):
            continue
        if _is_apart(after):
            # Without a single writer's data, the limit says that each node has its own directory.
            if not places or not tables.volume_homes.by("name", name):
                continue
            # A cluster that has had the limit as a single member grows.
            if before is not None and _is_apart(before) and is_written_alone(name, before):
                continue
        elif mount.volume_node_affinity or _has_one_node(after, tables) or _follows(name, after, tables):
            continue
        holder = next(filter(None, map(tables.nodes.get, places)), None)
        return _in_words(name, node_name(holder) if holder is not None else "", is_apart=_is_apart(after))
    return ""


def _in_words(name: str, holder: str, *, is_apart: bool) -> Wording:
    share = "give the mount `volume: {x-affinity: node}` (affinity=node)"
    if is_apart:
        share += ", and remove max_replicas_per_node"
    per_node = "" if holder else "set max_replicas_per_node: 1" + setting(" (--replicas-max-per-node 1)") + ", or "
    return (
        f"its replicas would each write to their own node's volume {name}"
        f"{f', whose data is on {holder}' if holder else ''}: to share one directory, {share}; "
        "to give each its own, " + per_node + "put {{.Task.Slot}} in the volume's name; "
        "for a cache, give the mount `volume: {x-on-loss: empty}` (on-loss=empty)"
    )


def _newly_given(before: Service | None, after: Service, tables: ReadTables) -> dict[str, Mount]:
    volumes = of_replicas(after, tables)
    if before is None or (_is_apart(before) and not _is_apart(after)):
        return volumes
    former = of_replicas(before, tables)
    return {name: mount for name, mount in volumes.items() if name not in former}


def _has_one_node(service: Service, tables: ReadTables) -> bool:
    if names_a_node(service.spec.task.placement.constraints):
        return True
    nodes = eligible_nodes(service.spec, filter(is_available, tables.nodes), tables)
    return len(list(islice(nodes, 2))) == 1


def _follows(name: str, service: Service, tables: ReadTables) -> bool:
    """Whether another service decides the volume's node."""
    return any(
        is_written_alone(name, other) or (is_shared(name, other, tables) and _has_its_node(name, other, tables))
        for other in tables.services.by("volume", name)
        if other.id != service.id
    )


def _has_its_node(name: str, service: Service, tables: ReadTables) -> bool:
    return bool(tables.volume_homes.by("name", name)) or _has_one_node(service, tables)


def _places(name: str, service: Service, tables: ReadTables) -> set[str]:
    """Return the ids of the nodes that have the volume's data, or a replica that writes to it."""
    node_ids = {node.id for node in lineages.data_holders(name, tables)}
    node_ids.update(home.node_id for home in tables.volume_homes.by("name", name))
    node_ids.update(filter(None, _nodes_of_replicas(name, service, tables)))
    return node_ids or {node.id for node in tables.nodes.by("volume", name)}


def _nodes_of_replicas(name: str, service: Service, tables: ReadTables) -> set[str]:
    """Return the nodes of the replicas that write to the volume, with "" for one that has no node yet."""
    return {
        task.node_id
        for task in tables.tasks.by("service", service.id)
        if is_replica(task) and runs_or_will_run(task)
        if any(expand(mount.source, task, None) == name for mount in claims_of(task).written.mounts)
    }
