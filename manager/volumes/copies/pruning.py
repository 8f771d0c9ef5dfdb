"""Decides which of a node's unused volumes a prune has to keep, by the states that the nodes have at that moment."""

import asyncio
from collections.abc import Sequence

from flota.manager.homes.placement import replaced_volumes
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.manager.volumes.copies import surveys
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.implicit import service_of_implicit
from flota.specs.volumes.kept_names import service_of_saved
from flota.specs.volumes.lineage import created_at_of
from flota.specs.volumes.states import compare_directories
from flota.v1.objects_pb2 import Node
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# Seconds in which a node reports a removal. `prune --all-nodes` reaches a copy right after its volume.
_REPORT_DELAY = 3.0


async def kept_volumes(tables: ReadTables, nodes: CopyNodes, node_id: str, names: Sequence[str]) -> dict[str, str]:
    """Return the volumes to keep, each with the reason."""
    kept = await _compare(tables, nodes, node_id, names)
    if kept:
        await asyncio.sleep(_REPORT_DELAY)
        kept = await _compare(tables, nodes, node_id, list(kept))
    return kept


async def _compare(tables: ReadTables, nodes: CopyNodes, node_id: str, names: Sequence[str]) -> dict[str, str]:
    reasons = await asyncio.gather(*(_why_kept(tables, nodes, node_id, name) for name in names))
    return {name: why for name, why in zip(names, reasons, strict=True) if why}


async def _why_kept(tables: ReadTables, nodes: CopyNodes, node_id: str, name: str) -> str:
    if (service := service_of_saved(name) or service_of_implicit(name)) and tables.services.by_name(
        service
    ) is not None:
        return f"it has files that service {service} has written"
    volume = name.removesuffix(".copy")
    stored = tables.volume_homes.by("name", volume)
    homes = [node for home in stored if (node := tables.nodes.get(home.node_id)) is not None]
    if name == volume and any(home.id == node_id for home in homes):
        return await _why_home_is_kept(tables, nodes, node_id, name)
    if not stored and name != volume:
        homes = list(tables.nodes.by("volume", volume))
    if not (stored or homes) or (node := tables.nodes.get(node_id)) is None:
        return ""
    if (answer := (await surveys.ask(nodes, [node], [volume])).get(node_id)) is None:
        return "its state cannot be read"
    at_homes = await surveys.ask(nodes, homes, [volume])
    owns = [found.volumes[volume] for found in at_homes.values() if volume in found.volumes]
    reported = lineages.reported(node, name)
    is_replaced = reported is not None and replaced_volumes.is_replaced(reported, node, tables)
    if is_replaced or _has_other_writes(node, name, answer, owns):
        where = node_name(homes[0]) if homes else stored[0].hostname
        return f"it may have writes that volume {volume} on {where} lacks"
    return ""


async def _why_home_is_kept(tables: ReadTables, nodes: CopyNodes, node_id: str, name: str) -> str:
    """Keep a home beside a later state. Without the home, the next prune would take that state for a leftover."""
    homes = tables.volume_homes.by("name", name)
    rivals = [state.hostname for home in homes for state in home.later_states]
    home_ids = {home.node_id for home in homes}
    names = name, f"{name}.copy"
    others = [node for one in names for node in tables.nodes.by("volume", one) if node.id not in home_ids]
    if answers := await surveys.ask(nodes, others, [name]):
        at_home = await surveys.ask(nodes, [tables.nodes.get(node_id)], [name])
        owns = [found.volumes[name] for found in at_home.values() if name in found.volumes]
        for node in others:
            if node.id in answers and any(_has_other_writes(node, one, answers[node.id], owns) for one in names):
                rivals.append(node_name(node))
    return f"{rivals[0]} has another state of it" if rivals else ""


def _has_other_writes(
    node: Node, name: str, answer: MeasureVolumesResponse, owns: Sequence[MeasureVolumesResponse.Use]
) -> bool:
    """Whether the node's directory `name` is a state of the volume that none of the homes' states contains."""
    volume = name.removesuffix(".copy")
    use = (answer.volumes if name == volume else answer.copies).get(volume)
    if use is None:
        return False
    if name == volume:
        # A former home has written beyond its last counted state. A namesake was never sent or received.
        return bool(use.serial) or any(own.created == use.created for own in owns)
    if not use.serial or node.obsolete_copies.get(name) == created_at_of(use.created):
        return False
    if any(own.HasField("write_failure") and own.write_failure != use.write_failure for own in owns):
        # The copy is from before a failed write, and no sync cycle has made a kept state of it.
        return True
    return not any(compare_directories(use, own).is_contained for own in owns)
