"""Finds the services that reference a node's volumes. Such a volume is in use even without a task. Pure."""

import re
from collections.abc import Collection, Iterable, Iterator

from flota.manager.store import ReadTables
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.claims import all_mounts
from flota.specs.volumes.writers import is_global, written_alone
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, UpdateStatus

# A placeholder for any slot. No volume name contains it.
_ANY_SLOT = "*"
_MAY_ROLL_BACK = (UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_PAUSED)


def services_naming(names: Collection[str], services: Iterable[Service], node: Node | None) -> dict[str, list[str]]:
    """Volume → names of the services that would mount it on `node`, in any slot. Unused volumes are left out."""
    found: dict[str, list[str]] = {}
    for service in services:
        for name in set(_named_by(service, names, node)):
            found.setdefault(name, []).append(service.spec.annotations.name)
    return found


def uses_on_any_node(names: set[str], services: Iterable[Service], nodes: Iterable[Node]) -> list[tuple[str, str]]:
    """Return the sorted pairs of a volume and a service that would mount it."""
    held = [(node, names & {volume.name for volume in node.description.volumes}) for node in nodes]
    uses: set[tuple[str, str]] = set()
    for service in services:
        mounts = (*service.spec.task.container.mounts, *service.previous_spec.task.container.mounts)
        # A name depends on the node only through a template's `.Node`, or through the slot of a global service.
        templates = (mount.source for mount in mounts if "{{" in mount.source)
        is_per_node = any("Node" in template or is_global(service.spec) for template in templates)
        for node, candidates in ((None, names), *(held if is_per_node else ())):
            uses.update((name, service.spec.annotations.name) for name in _named_by(service, candidates, node))
    return sorted(uses)


def is_written_alone(name: str, service: Service) -> bool:
    """Whether a task of the service, in any slot, is the volume's only writer."""
    return any(_mounted_by(written_alone(service).mounts, service, service.spec, {name}, None))


def mounts_of(name: str, service: Service) -> list[Mount]:
    """Return the service's mounts of the volume, in any slot."""
    spec = service.spec
    return [mount for mount in all_mounts(service) if any(_mounted_by([mount], service, spec, {name}, None))]


def writers_of_copies(names: Iterable[str], node_id: str, tables: ReadTables) -> dict[str, list[str]]:
    """Map each of the node's promotable copies to its writer services. If the home is lost, only the copies remain."""
    found = {}
    for name in (name for name in names if name.endswith(".copy")):
        for home in tables.volume_homes.by("name", name.removesuffix(".copy")):
            writers = [writer for writer in home.writers if tables.services.by_name(writer) is not None]
            if writers and any(copy.node_id == node_id for copy in home.copies):
                found[name] = writers
    return found


def _named_by(service: Service, names: Collection[str], node: Node | None) -> Iterator[str]:
    yield from (name for name in service.implicit_volumes.values() if name in names)
    specs = [service.spec, *([service.previous_spec] if service.update_status.state in _MAY_ROLL_BACK else [])]
    for spec in specs:
        yield from _mounted_by(spec.task.container.mounts, service, spec, names, node)


def _mounted_by(
    mounts: Iterable[Mount], service: Service, spec: ServiceSpec, names: Collection[str], node: Node | None
) -> Iterator[str]:
    for mount in mounts:
        if mount.type != Mount.TYPE_VOLUME:
            continue
        task = example_task(service, spec=spec)
        for slice_ends in set(service.slice_ends.values()) or {False}:
            task.slice_ends = slice_ends
            name = expand(mount.source, task, node, _ANY_SLOT)
            if _ANY_SLOT in name:
                yield from _in_any_slot(name, names, node)
            elif name in names:
                yield name


def _in_any_slot(pattern: str, names: Iterable[str], node: Node | None) -> Iterator[str]:
    # The slot of a global service's task is its node's id.
    slot = rf"(?P<slot>\d+|{re.escape(node.id)})" if node is not None else r"(?P<slot>\d+)"
    first, *rest = map(re.escape, pattern.split(_ANY_SLOT))
    return filter(re.compile(first + slot + "(?P=slot)".join(rest)).fullmatch, names)
