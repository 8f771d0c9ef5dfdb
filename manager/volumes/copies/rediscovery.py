"""Recreates the homes of copies that the managers have no record of, so that the copies can be promoted."""

import math
from collections.abc import Sequence

from flota.manager.homes.placement import home_writes, homes
from flota.manager.store import ReadTables
from flota.manager.volumes.copies import plan
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.messages.diagnostics import flag
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.volumes.copies import is_copied
from flota.specs.volumes.writers import is_only_writer
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


async def lost_homes(name: str, node_id: str, tables: ReadTables, nodes: CopyNodes) -> list[VolumeHome]:
    """Build unstored homes for the volume and the other copied volumes of its waiting task. Raises FlotaError."""
    writer, names, holders = _awaited(name, tables)
    where = " and ".join(sorted(map(node_name, holders)))
    if len(chosen := [node for node in holders if node_id in ("", node.id)]) != 1:
        # The copies may stem from different volumes with this name, so their serials do not identify the newest.
        raise FailedPrecondition(f"volume {name} has a copy on {where}: " + flag("--node", "choose one with --node"))
    [node] = chosen
    copies = (await nodes.measure(node.id, names)).copies
    for one in names:
        if one not in copies or copies[one].obstacle or not copies[one].serial:
            raise FailedPrecondition(f"{node_name(node)} has no whole copy of volume {one}")
    if not (serial := common_serial([copies[one] for one in names])):
        raise FailedPrecondition(
            f"the copies of {' and '.join(names)} on {node_name(node)} are not of one point in time"
        )
    states = (
        VolumeCopy(node_id=node.id, hostname=node_name(node), epoch=copies[one].epoch, serial=serial) for one in names
    )
    return [home_writes.lost_home(one, writer, state, tables) for one, state in zip(names, states, strict=True)]


def _awaited(name: str, tables: ReadTables) -> tuple[str, list[str], list[Node]]:
    """Return (the service that waits for a copy of `name`, the volumes copied together, the nodes with a copy)."""
    for task in (task for task in tables.tasks if not task.node_id and runs_or_will_run(task)):
        awaited = {one: (mount, holders) for one, mount, holders in homes.awaited_copies(task, tables)}
        service = tables.services.get(task.service_id)
        if name in awaited and service is not None and is_only_writer(service.spec, awaited[name][0]):
            others = sorted(one for one, (mount, _) in awaited.items() if one != name and is_copied(mount))
            return service.spec.annotations.name, [name, *others], awaited[name][1]
    if any(plan.is_ready(node) for node in tables.nodes.by("volume", f"{name}.copy")):
        raise FailedPrecondition(
            f"no task waits for the copy of volume {name}: deploy its service first, which then waits for this command"
        )
    raise NotFound(f"volume {name} has no home: no task has been its only writer")


def common_serial(copies: Sequence[MeasureVolumesResponse.Use]) -> int:
    """Return the serial of the newest sync cycle that all these copies have received, or 0."""
    serials = {copy.serial for copy in copies}
    # A journal has only the next cycle of its copy. Another copy may have applied that one, and hold the one after.
    oldest_base = min((copy.serial for copy in copies if copy.has_journal), default=math.inf)
    serials |= {copy.held_serial for copy in copies if copy.serial <= oldest_base}
    return max((serial for serial in serials if all(has_serial(copy, serial) for copy in copies)), default=0)


def has_serial(copy: MeasureVolumesResponse.Use, serial: int) -> bool:
    """Whether the copy can be adopted as of that sync cycle."""
    # A journal is applied only when all volumes of its sync cycle have arrived.
    is_in_journal = copy.has_journal and copy.serial < serial
    return is_in_journal or serial in (copy.serial, copy.held_serial, copy.fallback_serial)
