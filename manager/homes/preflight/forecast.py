"""Warns about service changes after which a task would not see a volume's data."""

from collections.abc import Iterator, Mapping

from flota.manager.homes.placement import shared_volumes
from flota.manager.homes.placement.common_homes import fixed_volumes
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.specs.findings import EXTERNAL_VOLUME_MISSING, Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import mention
from flota.specs.nodes.node_names import node_name
from flota.specs.services.task_templates import example_task, expand
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import claims_in
from flota.specs.volumes.swaps import summarized, swapped_volumes
from flota.specs.volumes.volume_labels import external_volumes
from flota.specs.volumes.writers import is_only_writer
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# The specs that replace stored ones, by service name. None stands for a service that is removed.
type Changes = Mapping[str, ServiceSpec | None]
_MAX_NAMED = 3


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
    service = tables.services.by_name(spec.annotations.name) or Service()
    alone.update(name for name in service.shared_volumes if shared_volumes.is_shared(name, service, tables))
    return [
        one
        for one in fixed_volumes(spec, tables)
        if one.source not in alone and not _follows_home(one, changes, tables)
    ]


def nodes_with_files(name: str, tables: ReadTables) -> list[Node]:
    """The nodes on which the volume is not known to be empty."""
    holders = lineages.data_holders(name, tables)
    return [node for node in holders if (volume := lineages.reported(node, name)) is not None and not volume.is_empty]


def listed(nodes: list[Node]) -> str:
    """The names of the first few nodes."""
    names = sorted(set(map(node_name, nodes)))
    return ", ".join(names[:_MAX_NAMED]) + (f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else "")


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
        names = [expand(mount.source, example_task(service, 1), None) for mount in claims_in(mounts).volumes.mounts]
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
    found = [tables.volume_homes.by("name", one.source) for one in fixed_volumes(spec, tables) if one not in unbound]
    homes = [home for some in found if len(some) == 1 for home in some]
    if apart := next((home for home in homes if home.node_id != homes[0].node_id), None):
        yield Finding(
            f"volume {homes[0].name} is on {homes[0].hostname} and volume {apart.name} on {apart.hostname}, so its "
            f"task waits until you run: flota volume move {shell_words(apart.name, homes[0].hostname)}",
            key="volumes",
        )


def is_unknown(name: str, tables: ReadTables) -> bool:
    """Whether no node has reported the volume, and it has no home."""
    return not tables.nodes.by("volume", name) and not tables.volume_homes.by("name", name)


def missing_external(spec: ServiceSpec, tables: ReadTables) -> Iterator[str]:
    """Yield a warning for each external volume that no node has, where external_volumes.py lets the deploy pass."""
    for name in sorted(external_volumes(spec)):
        if is_unknown(name, tables):
            yield Finding(
                f"no node has the external volume {name}, so it will be created empty",
                remedy="check its name with " + mention("volume ls") + ", or remove `external: true`",
                key="volumes",
                code=EXTERNAL_VOLUME_MISSING,
            )
