"""Deletes the duplicates (`NAME.copy/incoming`) that failed moves have left, and that nothing needs any longer.

A sync cycle deletes a duplicate too. But no cycle may come: the node is no longer a copy holder, the service is gone,
or the duplicate takes the space that the cycle needs.
"""

from collections.abc import Iterable
from contextlib import suppress

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.homes.states import lineages
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, ReadTables, Store
from flota.manager.volumes.copies import plan, surveys
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.rpc.errors import FlotaError
from flota.specs.messages.status_phrases import is_full_holder
from flota.specs.volumes.states import compare_directories
from flota.specs.volumes.volume_moves import MOVE_SERIALS, is_unfinished, recorded_serial
from flota.v1.objects_pb2 import Node, VolumeHome, VolumeMove
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# Seconds between checks of a node with copies. The shorter interval applies while it may have a duplicate, and is also
# the time in which a repeated move can still use that.
_INTERVAL, _SHORT_INTERVAL = 60.0, 10.0


class Duplicates(KeyedController[str]):
    """The keys are the ids of nodes."""

    name = "duplicates"
    kinds = ("node", "volume_home")
    batch_delay = 0.5

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes) -> None:
        super().__init__(store, clock)
        self._nodes = nodes

    def _all_keys(self) -> list[str]:
        return [node.id for node in self._store.nodes if _copied_volumes(node)]

    def _keys_of(self, event: Event) -> Iterable[str]:
        match event.object, event.old:
            case VolumeHome() as home, VolumeHome() as old if home.move != old.move:
                return [node.id for node in self._store.nodes.by("volume", f"{home.name}.copy")]
            case Node() as node, Node() as old if _copied_volumes(node) != _copied_volumes(old):
                return [node.id]
        return ()

    async def _reconcile(self, key: str) -> float | None:
        node = self._store.nodes.get(key) or Node()
        if not (names := _copied_volumes(node)):
            return None
        if (answer := (await surveys.ask(self._nodes, [node], names)).get(node.id)) is None:
            return _INTERVAL
        copies = {name: copy for name, copy in answer.copies.items() if copy.has_duplicate and not copy.obstacle}
        for name, copy in sorted(copies.items()):
            if await self._is_abandoned(name, node, copy):
                # The next check tries again.
                with suppress(FlotaError):
                    await self._nodes.discard_duplicate(node.id, name, copy)
        return _SHORT_INTERVAL if copies else _INTERVAL

    async def _is_abandoned(self, name: str, node: Node, copy: MeasureVolumesResponse.Use) -> bool:
        is_complete = copy.serial > MOVE_SERIALS
        if is_complete and not await self._is_superseded(name, node, copy):
            return False
        homes = self._store.volume_homes.by("name", name)
        return not any(_may_resume(home, node.id, self._clock.now()) for home in homes)

    async def _is_superseded(self, name: str, holder: Node, last_pass: MeasureVolumesResponse.Use) -> bool:
        """Whether the home has all the writes of a move's last pass, and a failover would not use that pass."""
        for home in self._store.volume_homes.by("name", name):
            node = self._store.nodes.get(home.node_id)
            if node is None or not lineages.has_volume(home, node) or _is_best_copy(home, holder, self._store):
                continue
            answer = (await surveys.ask(self._nodes, [node], [name])).get(node.id, MeasureVolumesResponse())
            own = answer.volumes.get(name)
            if own is not None and compare_directories(last_pass, own).is_contained:
                return True
        return False


def _copied_volumes(node: Node) -> list[str]:
    """Return the volumes of which a ready node has a copy."""
    volumes = node.description.volumes if plan.is_ready(node) else ()
    return sorted(volume.name.removesuffix(".copy") for volume in volumes if volume.is_copy)


def _may_resume(home: VolumeHome, node_id: str, now: float) -> bool:
    """Whether a move uses the node's duplicate, or is about to use it again."""
    move = home.move
    if node_id not in (move.source_id, move.target_id):
        return False
    if is_unfinished(move):
        return True
    if move.cause and not move.size_bytes:
        # The move was refused, perhaps for the space that the duplicate takes.
        return False
    will_retry = bool(move.cause) and move.phase == VolumeMove.PHASE_FAILED and bool(recorded_serial(home, node_id))
    return will_retry or now < seconds(move.since) + _SHORT_INTERVAL


def _is_best_copy(home: VolumeHome, holder: Node, tables: ReadTables) -> bool:
    """Whether the last pass of the home's failed move may be newer than all its copies, and is not in their way."""
    # Deleting a duplicate helps no other node that is full.
    if not plan.is_wanted_copied(home, tables) or is_full_holder(home, holder):
        return False
    return not any(seconds(copy.taken_at) > seconds(home.move.since) for copy in home.copies)
