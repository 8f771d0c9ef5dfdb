"""Finds nodes that have writes which a volume's home lacks, as after the restore of a machine's snapshot.

Only what the nodes read beside their data is compared, because the store may have been restored too. The result is
`VolumeHome.later_states`. It stops no task: a user chooses with `volume promote` or `volume create --accept`.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from flota.manager.clock import Clock
from flota.manager.keyed_controller import KeyedController
from flota.manager.store import Event, ReadTables, Store, Transaction
from flota.manager.volumes.copies import plan
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.rediscovery import common_serial
from flota.manager.volumes.states import lineages
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.node_names import node_name
from flota.specs.volumes.history import head
from flota.specs.volumes.states import needs_choice
from flota.v1 import features
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.volume_moves import is_unfinished
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# Seconds between comparisons while no node changes.
_INTERVAL = 30.0


class LaterStates(KeyedController[str]):
    """The keys are the ids of homes."""

    name = "later-states"
    kinds = ("cluster", "node", "volume_home")
    batch_delay = 0.5

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes) -> None:
        super().__init__(store, clock)
        self._nodes = nodes

    def _all_keys(self) -> list[str]:
        return [home.id for home in self._store.volume_homes]

    def _keys_of(self, event: Event) -> Iterable[str]:
        match event.object, event.old:
            case VolumeHome() as home, VolumeHome() as old if (home.epoch, home.move) == (old.epoch, old.move):
                return ()
            case VolumeHome() as home, _:
                return [home.id]
            case Node() as node, old:
                before = old if isinstance(old, Node) else Node()
                volumes = (*node.description.volumes, *before.description.volumes)
                names = sorted({volume.name.removesuffix(".copy") for volume in volumes})
                return [home.id for name in names for home in self._store.volume_homes.by("name", name)]
        return self._all_keys()

    async def _reconcile(self, key: str) -> float | None:
        home = self._store.volume_homes.get(key)
        if home is None or not lineages.compares_histories(self._store):
            return None
        others = _other_holders(home, self._store)
        if not is_unfinished(home.move) and not home.restore.active:
            found = await asyncio.gather(*(self._compare(home, node) for node in others))
            later = sorted(filter(None, found), key=lambda state: (-state.epoch, -state.serial))
            if later != list(home.later_states):
                await self._store.update(partial(_record, home=home, later=later))
        return _INTERVAL if others else None

    async def _compare(self, home: VolumeHome, node: Node) -> VolumeCopy | None:
        """Return the node's later state. Without an answer from both nodes, the last result stands."""
        known = next((state for state in home.later_states if state.node_id == node.id), None)
        if not (_can_answer(node) and _can_answer(self._store.nodes.get(home.node_id))):
            return known
        try:
            # The home is asked last, so that a sync cycle in between cannot make it look older.
            other = await self._nodes.states(node.id, [home.name])
            own = (await self._nodes.states(home.node_id, [home.name])).volumes.get(home.name)
        except FlotaError:
            return known
        if own is None:
            return known
        later = (use for use in _directories(other, home.name) if needs_choice(own, use, lineages.chosen_epoch(home)))
        return next((_state(node, use, use.serial) for use in later), None)


def _can_answer(node: Node | None) -> bool:
    return plan.is_ready(node) and features.supports(node, features.VOLUME_HISTORIES)


def _other_holders(home: VolumeHome, tables: ReadTables) -> list[Node]:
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


def _directories(answer: MeasureVolumesResponse, name: str) -> list[MeasureVolumesResponse.Use]:
    """Return a node's complete states of the volume, the latest first."""
    found = [uses[name] for uses in (answer.volumes, answer.copies) if name in uses and uses[name].serial]
    return sorted(found, key=lambda use: (-use.epoch, -head(use.history).count))


def _state(node: Node, use: MeasureVolumesResponse.Use, serial: int) -> VolumeCopy:
    taken_at = use.synced_at if use.HasField("synced_at") else None
    return VolumeCopy(node_id=node.id, hostname=node_name(node), epoch=use.epoch, serial=serial, taken_at=taken_at)


def _record(tx: Transaction, home: VolumeHome, later: list[VolumeCopy]) -> None:
    if (stored := tx.volume_homes.get(home.id)) is not None and stored.epoch == home.epoch:
        changed = plan.changed(stored)
        del changed.later_states[:]
        changed.later_states.extend(later)
        tx.update(changed)


async def abandoned(homes: Sequence[VolumeHome], node: Node, nodes: CopyNodes) -> list[VolumeHome]:
    """Return the homes as lost, with the node's state as their only copy, so that it can be promoted.

    Raises FlotaError.
    """
    names = [home.name for home in homes]
    answer = await nodes.states(node.id, names)
    uses = [use for name in names for use in _directories(answer, name)[:1]]
    if len(uses) < len(names) or not (serial := common_serial(uses)):
        raise FailedPrecondition(f"{node_name(node)} has no whole state of volume {' and '.join(names)}")
    changed = list(map(plan.changed, homes))
    for home, use in zip(changed, uses, strict=True):
        # The new epoch also discards the result of a sync cycle in progress.
        home.abandoned_epoch = home.epoch = max(home.epoch, use.epoch) + 1
        del home.copies[:]
        home.copies.append(_state(node, uses[0], serial))
        home.copies[0].epoch = use.epoch
    return changed
