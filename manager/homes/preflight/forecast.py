"""Warns about service changes after which a task would not see a volume's data."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from itertools import islice

from flota.manager.availability import transit_time
from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.model.command_lines import shell_words
from flota.model.task_states import is_replica
from flota.model.volumes.volume_labels import DATA_FOLDER
from flota.rpc.errors import FlotaError
from flota.specs.constraints import placement_selects
from flota.specs.findings import EXTERNAL_VOLUME_MISSING, Finding, Severity
from flota.specs.node_names import node_name
from flota.specs.ownership import STACK
from flota.specs.services.replicas import max_replicas
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.swaps import summarized, swapped_volumes
from flota.specs.volumes.writers import is_global, is_only_writer, lasting_volumes, plain_volumes
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# The specs that replace stored ones, by service name. None stands for a service that is removed.
Changes = Mapping[str, ServiceSpec | None]
# Asks the node with the given id to measure the named volumes. Raises FlotaError.
Measure = Callable[[str, list[str]], Awaitable[MeasureVolumesResponse]]
_MEASURE_TIMEOUT = 2.0
_MAX_NAMED = 3


def _local(spec: ServiceSpec, tables: ReadTables) -> list[Mount]:
    mounts = [] if is_global(spec) else plain_volumes(spec, next((one.spec for one in tables.clusters), None))
    return [one for one in mounts if not lineages.has_options(one.source, tables)]


def _follows_home(mount: Mount, changes: Changes, tables: ReadTables) -> bool:
    if mount.read_only and tables.volume_homes.by("name", mount.source):
        return True
    specs = {**{one.spec.annotations.name: one.spec for one in tables.services.by("volume", mount.source)}, **changes}
    return any(
        one.source == mount.source and is_only_writer(spec, one)
        for spec in filter(None, specs.values())
        for one in spec.task.container.mounts
    )


def per_node_volumes(spec: ServiceSpec, changes: Changes, tables: ReadTables) -> list[Mount]:
    """Return the service's mounts that are not tied to a home node. Each task uses a directory on its own node."""
    alone = {one.source for one in spec.task.container.mounts if is_only_writer(spec, one)}
    return [one for one in _local(spec, tables) if one.source not in alone and not _follows_home(one, changes, tables)]


def nodes_with_files(name: str, tables: ReadTables) -> list[Node]:
    """The nodes on which the volume is not known to be empty."""
    holders = lineages.data_holders(name, tables)
    return [node for node in holders if (volume := lineages.reported(node, name)) is not None and not volume.is_empty]


def listed(nodes: list[Node]) -> str:
    """The names of the first few nodes."""
    names = sorted(set(map(node_name, nodes)))
    return ", ".join(names[:_MAX_NAMED]) + (f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else "")


async def _just_filled(name: str, tables: ReadTables, measure: Measure) -> list[Node]:
    """Return the volume's home node, unless that node confirms that the volume is empty.

    The node is asked directly, because its stored report may be a heartbeat old.
    """
    for node in filter(None, (tables.nodes.get(home.node_id) for home in tables.volume_homes.by("name", name))):
        try:
            async with asyncio.timeout(_MEASURE_TIMEOUT + transit_time(node)):
                # The volume's own directory counts as a file.
                if (await measure(node.id, [name])).volumes[name].files <= 1:
                    continue
        except (FlotaError, TimeoutError):
            pass
        return [node]
    return []


def _unbound(spec: ServiceSpec, changes: Changes, tables: ReadTables) -> set[str]:
    return {one.source for one in per_node_volumes(spec, changes, tables) if not one.volume_node_affinity}


def _gained_nodes(spec: ServiceSpec, former: ServiceSpec, nodes: list[Node], tables: ReadTables) -> list[Node]:
    """Return the nodes that the change opens to the service, as by the removal of a constraint or an affinity."""
    gained = {node.id for node in eligible_nodes(spec, nodes, tables)}
    gained -= {node.id for node in eligible_nodes(former, nodes, tables)}
    return [node for node in nodes if node.id in gained or not placement_selects(former, node)]


def _is_spread(spec: ServiceSpec, former: ServiceSpec | None, name: str, nodes: list[Node], tables: ReadTables) -> bool:
    """Whether the service's own replicas, mounts or constraints spread the volume to `nodes`."""
    if former is None or max_replicas(spec) > max_replicas(former):
        return True
    was_unbound = name in _unbound(former, {former.annotations.name: former}, tables)
    return not (was_unbound and all(placement_selects(former, node) for node in nodes))


async def empty_copies(
    spec: ServiceSpec, before: Changes, changes: Changes, tables: ReadTables, measure: Measure | None
) -> AsyncIterator[tuple[Finding, bool]]:
    """Yield a warning for each non-empty volume that would be empty for some replicas of `spec`.

    Each comes with whether it holds a deploy from git. Indirect causes only warn, as 0.5.0 deployed such commits.
    `tables` already contain the changes. `before` has the former specs, also of a writer that the replicas followed.
    """
    former = before.get(spec.annotations.name)
    for name in sorted(_unbound(spec, changes, tables)) if max_replicas(spec) else ():
        # A node counts even if another task keeps replicas off it now, because nothing warns when that task leaves.
        nodes = [node for node in tables.nodes if placement_selects(spec, node)]
        if (
            former is not None
            and max_replicas(spec) <= max_replicas(former)
            and name in _unbound(former, before, tables)
        ):
            nodes = _gained_nodes(spec, former, nodes, tables)
        holders = nodes_with_files(name, tables)
        if nodes and not holders and measure is not None:
            holders = await _just_filled(name, tables, measure)
        holder_ids = {node.id for node in holders}
        if holders and (without_data := [node for node in nodes if node.id not in holder_ids]):
            finding = Finding(
                f"volume {name} has data on {listed(holders)}, and replicas on other nodes get an empty one",
                Severity.DATA_LOSS,
                key="deploy.replicas",
                remedy="to keep them with the data, add the constraint "
                f"node.hostname=={min(map(node_name, holders))}, or "
                "give a named volume's mount `volume: {x-affinity: node}`; to spread them, use shared storage; "
                "for a cache, use a named volume with `volume: {x-on-loss: empty}`",
            )
            yield finding, _is_spread(spec, former, name, without_data, tables)


def other_volumes(spec: ServiceSpec, service: Service, tables: ReadTables) -> list[str]:
    """Return warnings about the slots that get another volume once `spec` replaces the service's."""
    before = service.spec
    mounts = before.task.container.mounts
    is_relabelled = spec.annotations != before.annotations and any("{{" in mount.source for mount in mounts)
    if not mounts or (mounts == spec.task.container.mounts and not is_relabelled):
        return []
    places = {
        (task.slot, task.node_id)
        for task in tables.tasks.by("service", service.id)
        if is_replica(task) and task.HasField("running_since")
    }
    if not places:
        # A service that is scaled to zero has no tasks, but its volumes are still there.
        names = [expand(mount.source, example_task(service, 1), None) for mount in lasting_volumes(mounts)]
        places = {(1, node.id) for name in names for node in nodes_with_files(name, tables)}
    swaps: list[str] = []
    for slot, node_id in places:
        if (node := tables.nodes.get(node_id)) is not None:
            old, new = example_task(service, slot, node_id), example_task(service, slot, node_id, spec)
            swaps += swapped_volumes(old, node, new, node)
    return summarized(swaps)


def separate_homes(spec: ServiceSpec, changes: Changes, tables: ReadTables) -> Iterator[str]:
    """Describe the volumes that the service mounts together, if their homes are on different nodes."""
    unbound = per_node_volumes(spec, changes, tables)
    found = [tables.volume_homes.by("name", one.source) for one in _local(spec, tables) if one not in unbound]
    homes = [home for some in found if len(some) == 1 for home in some]
    if apart := next((home for home in homes if home.node_id != homes[0].node_id), None):
        yield Finding(
            f"volume {homes[0].name} is on {homes[0].hostname} and volume {apart.name} on {apart.hostname}, so its "
            f"task waits until you run: flota volume move {shell_words(apart.name, homes[0].hostname)}",
            key="volumes",
        )


def separate_folders(spec: ServiceSpec, changes: Changes, tables: ReadTables) -> Iterator[str]:
    """Yield a warning about new data folders that replicas on different nodes would not share."""
    mounts = [one for one in per_node_volumes(spec, changes, tables) if DATA_FOLDER in one.volume_labels]
    new = {
        one.volume_labels[DATA_FOLDER]
        for one in mounts
        if not one.read_only and not nodes_with_files(one.source, tables)
    }
    if new and any(islice(eligible_nodes(spec, tables.nodes, tables), 1, None)):
        yield Finding(
            f"replicas on different nodes do not share {', '.join(sorted(new))}",
            remedy="constrain the service to one node, or use shared storage",
            key="volumes",
        )


def missing_external(spec: ServiceSpec, tables: ReadTables) -> Iterator[str]:
    """Yield a warning for each external volume of a stack's service that no node has.

    External volumes are recognized by their missing stack label.
    """
    mounts = lasting_volumes(spec.task.container.mounts)
    for name in sorted({one.source for one in mounts if STACK not in one.volume_labels and "{{" not in one.source}):
        if not tables.nodes.by("volume", name) and not tables.volume_homes.by("name", name):
            yield Finding(
                f"no node has the external volume {name}, so it will be created empty",
                remedy="check its name with `flota volume ls`, or remove `external: true`",
                key="volumes",
                code=EXTERNAL_VOLUME_MISSING,
            )
