"""Asks the nodes which states of a volume they have. The store may have been restored, and so may any node."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from flota.base.deadlines import CONNECT_ROUND_TRIPS
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.manager.volumes.copies import plan
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.rpc.errors import FlotaError
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.states import Order, compare_directories
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# By node id. A node that has not answered is left out.
type Answers = dict[str, MeasureVolumesResponse]
# Seconds after which a near node counts as absent.
_TIMEOUT = 8.0


async def ask(nodes: CopyNodes, asked: Iterable[Node | None], names: Sequence[str]) -> Answers:
    """Return the states of these volumes and their copies.

    Ask a home after the other nodes, so that a sync cycle in between cannot make it look older.
    """
    answers: Answers = {}

    async def ask_one(node_id: str) -> None:
        transit_time = CONNECT_ROUND_TRIPS * ready[node_id].status.round_trip_ms / 1000
        with suppress(FlotaError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT + transit_time):
                answers[node_id] = await nodes.states(node_id, names)

    ready = {node.id: node for node in asked if node is not None and plan.is_ready(node)}
    await asyncio.gather(*map(ask_one, sorted(ready)))
    return answers


def other_holders(home: VolumeHome, tables: ReadTables) -> list[Node]:
    """Return the nodes that report this volume or its copy, and are no home of it."""
    homes = {other.node_id for other in tables.volume_homes.by("name", home.name)}
    holders = {
        node.id: node
        for name in (home.name, f"{home.name}.copy")
        for node in tables.nodes.by("volume", name)
        if node.id not in homes and (volume := lineages.reported(node, name)) is not None
        if not volume.HasField("created_at") or volume.created_at == home.lineage.created_at
    }
    return [holders[node_id] for node_id in sorted(holders)]


def directories(answer: MeasureVolumesResponse, name: str) -> list[MeasureVolumesResponse.Use]:
    """Return a node's complete states of the volume, the latest first."""
    found = [uses[name] for uses in (answer.volumes, answer.copies) if name in uses and uses[name].serial]
    if len(found) == 2:
        volume, copy = found
        order = compare_directories(copy, volume)
        # Of two forks, the one with the higher epoch was in use last.
        if order is Order.NEWER or (not order.is_contained and copy.epoch > volume.epoch):
            return [copy, volume]
    return found


def as_record(node: Node, use: MeasureVolumesResponse.Use, serial: int) -> VolumeCopy:
    """Return the record of a node's directory. Its time is by that node's clock."""
    taken_at = use.synced_at if use.HasField("synced_at") else None
    return VolumeCopy(node_id=node.id, hostname=node_name(node), epoch=use.epoch, serial=serial, taken_at=taken_at)
