"""Finds the `external` volumes of a file that exist nowhere, so that a mistyped name starts no task on an empty one."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

from flota.manager.homes.preflight.bind_sources import MAX_NODES, TIMEOUT
from flota.manager.homes.preflight.forecast import is_unknown
from flota.manager.reports.availability import transit_time
from flota.manager.store import ReadTables
from flota.rpc.errors import FlotaError
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.volume_labels import external_volumes
from flota.stacks.unapplied import VOLUME, Verdict, described
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState

# Returns those of the named volumes that the node with this id has. Raises FlotaError.
type VolumesOn = Callable[[str, Collection[str]], Awaitable[Collection[str]]]
# Whether the backup target, the second argument, may have a backup of the volume.
type MayHaveBackup = Callable[[str, str], Awaitable[bool]]


async def judge(
    specs: Sequence[ServiceSpec],
    before: Sequence[ServiceSpec],
    tables: ReadTables,
    volumes_on: VolumesOn | None,
    may_have_backup: MayHaveBackup | None,
) -> Verdict:
    """Return the missing volumes of `specs`, and a refusal for those that a service does not mount `before`."""
    mounted = await asyncio.to_thread(_mounted, specs)
    missing = {volume for _, volume in mounted if is_unknown(volume, tables)}
    if missing:
        missing -= {status.volume for status in tables.backup_statuses if status.HasField("last")}
    if missing and volumes_on is not None:
        missing -= await found_on_nodes(missing, tables, volumes_on)
    if missing and may_have_backup is not None:
        missing -= await _at_targets(missing, specs, tables, may_have_backup)
    if not missing:
        return Verdict({}, "")
    added = {volume for _, volume in mounted - await asyncio.to_thread(_mounted, before)}

    def entries(names: Collection[str]) -> dict[str, str]:
        return {f"{VOLUME} {name}": f"the external volume {name} exists on no node" for name in names}

    return Verdict(entries(missing), described(entries(missing & added)))


def _mounted(specs: Sequence[ServiceSpec]) -> set[tuple[str, str]]:
    """Return (service, volume) for the external volumes."""
    return {(spec.annotations.name, name) for spec in specs for name in external_volumes(spec)}


async def _at_targets(
    names: Collection[str], specs: Sequence[ServiceSpec], tables: ReadTables, may_have_backup: MayHaveBackup
) -> set[str]:
    """Return the volumes that may have a backup at a target of their plans. A plan alone does not rule out a typo."""
    users = [*specs, *(service.spec for name in names for service in tables.services.by("volume", name))]
    planned = ((mount_of(plan, spec), plan.to) for spec in users for plan in spec.backups)
    wanted = sorted({(mount.source, to) for mount, to in planned if mount is not None and mount.source in names})
    found = await asyncio.gather(*(may_have_backup(name, to) for name, to in wanted))
    return {name for (name, _), is_found in zip(wanted, found, strict=True) if is_found}


async def found_on_nodes(
    names: Collection[str], tables: ReadTables, volumes_on: VolumesOn, nodes: Sequence[Node] = ()
) -> set[str]:
    """Ask these nodes, or all: a volume that has just been created or imported is not in their descriptions yet."""
    found: set[str] = set()
    limiter = asyncio.Semaphore(MAX_NODES)

    async def ask(node: Node) -> None:
        with suppress(FlotaError, TimeoutError):
            async with limiter, asyncio.timeout(TIMEOUT + transit_time(node)):
                found.update(await volumes_on(node.id, names))

    await asyncio.gather(
        *(ask(node) for node in nodes or tables.nodes if node.status.state == NodeState.NODE_STATE_READY)
    )
    return found
