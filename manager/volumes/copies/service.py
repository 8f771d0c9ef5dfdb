"""The VolumeCopies service on the leader: lists homes and copies, and handles `volume promote`."""

from collections.abc import Callable
from typing import Any

from flota.manager.clocks.clock import Clock, timestamp
from flota.manager.homes.states import lineages
from flota.manager.store import Store, Transaction
from flota.manager.volumes.copies import plan, promotion, restored_nodes
from flota.manager.volumes.copies.loop import Copies
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.messages.diagnostics import mention
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.volume_copies_pb2 import (
    ListHomesRequest,
    ListHomesResponse,
    PromoteVolumeRequest,
    PromoteVolumeResponse,
    TransferProgress,
)
from flota.v1.volume_copies_pb2_grpc import VolumeCopiesServicer


class VolumeCopies(VolumeCopiesServicer):
    """The VolumeCopies servicer of a manager. `moves` returns the progress of the moves on slow lines."""

    def __init__(
        self, store: Store, clock: Clock, copies: Copies, moves: Callable[[], list[TransferProgress]] = list
    ) -> None:
        self._store = store
        self._clock = clock
        self._copies = copies
        self._moves = moves

    async def ListHomes(self, request: ListHomesRequest, context: Any) -> ListHomesResponse:
        """Raises Unavailable."""
        await self._store.catch_up()
        names = set(request.names)
        homes = [home for home in self._store.volume_homes if not names or home.name in names]
        ids = {home.id for home in homes}
        transfers = [transfer for transfer in self._copies.transfers() + self._moves() if ids & set(transfer.home_ids)]
        return ListHomesResponse(homes=homes, now=timestamp(self._clock.now()), transfers=transfers)

    async def PromoteVolume(self, request: PromoteVolumeRequest, context: Any) -> PromoteVolumeResponse:
        """Raises NotFound, FailedPrecondition, Unavailable."""

        def choose() -> promotion.Promotion:
            return promotion.choose(self._together(request.name), self._store, request.node_id, unfit)

        await self._store.catch_up()
        is_forgotten = not self._store.volume_homes.by("name", request.name)
        lost = (
            await self._copies.lost_homes(request.name, request.node_id)
            if is_forgotten
            else await self._behind(request)
        )
        planned = lost or await self._give_up_damaged(request) or await self._correct_copies(request)
        unfit = await self._unfit_holders(planned)
        if request.dry_run or unfit:
            # This refuses before anything is stored.
            chosen = promotion.choose(planned, self._store, request.node_id, unfit)
        if not request.dry_run:
            if lost:
                await self._store.update(lambda tx: (_create_homes if is_forgotten else _abandon_homes)(tx, lost))
            chosen = await self._copies.promote(choose, False)
        return PromoteVolumeResponse(
            names=[home.name for home in chosen.homes],
            former_hostname=chosen.homes[0].hostname,
            copy=chosen.adopted,
            now=timestamp(self._clock.now()),
            writer_may_run=bool(chosen.writers),
        )

    async def _unfit_holders(self, homes: list[VolumeHome]) -> promotion.Unfit:
        """A removed node does not return, so a user may promote a copy first and then restore the other data."""
        return {} if self._store.nodes.get(homes[0].node_id) is None else await self._copies.unfit_holders(homes)

    async def _give_up_damaged(self, request: PromoteVolumeRequest) -> list[VolumeHome]:
        """Return the homes as lost if one has an unreadable file. Store them too, unless the request is a dry run."""
        homes = list(self._together(request.name))
        node = self._store.nodes.get(homes[0].node_id) or Node()
        if promotion.is_lost(homes, self._store) or not any(
            lineages.has_unreadable_files(home, node) for home in homes
        ):
            return []
        actual = await self._copies.with_actual_copies(list(map(_given_up, homes)))
        # The home still serves, so it is given up only for a copy that can replace it.
        copy = promotion.choose(actual, self._store, request.node_id, await self._unfit_holders(actual)).copy
        if why := promotion.explain_vanished_copies(actual, self._store):
            raise FailedPrecondition(why)
        if why := promotion.why_no_start(actual[0], copy, self._store):
            raise FailedPrecondition(f"{copy.hostname}, which has the copy, may not run the service: {why}")
        if not request.dry_run:
            await self._store.update(lambda tx: _give_up(tx, homes, actual))
        return actual

    async def _correct_copies(self, request: PromoteVolumeRequest) -> list[VolumeHome]:
        """Return the homes with the copies that exist. Store them too, unless the request is a dry run."""
        homes = list(self._together(request.name))
        if not promotion.is_lost(homes, self._store):
            return homes
        actual = await self._copies.with_actual_copies(homes)
        if actual != homes and not request.dry_run:
            await self._store.update(lambda tx: restored_nodes.replace_records(tx, homes, actual))
        return actual

    async def _behind(self, request: PromoteVolumeRequest) -> list[VolumeHome]:
        """Return the homes to abandon, if the request chooses a later state. A lost home's default is its own copy."""
        for home in self._store.volume_homes.by("name", request.name):
            for state in home.later_states:
                is_default = not request.node_id and not (home.copies and promotion.is_lost([home], self._store))
                if (is_default or state.node_id == request.node_id) and (node := self._store.nodes.get(state.node_id)):
                    return await self._copies.abandoned_homes(home, node)
        return []

    def _together(self, name: str) -> tuple[VolumeHome, ...]:
        """Return the volume's home, and the homes that were copied in the same sync cycles."""
        homes = self._store.volume_homes.by("name", name)
        if not homes:
            raise NotFound(f"volume {name} has no home: no task has been its only writer")
        home = max(homes, key=lambda one: len(one.copies))
        if not home.copies and promotion.was_promoted(home) and not promotion.is_lost([home], self._store):
            raise FailedPrecondition(promotion.explain_intact_home(home))
        if not home.copies:
            raise FailedPrecondition(f"volume {name} has no whole copy; copies=2 on its mount makes one")
        others = [
            other
            for other in self._store.volume_homes.by("node", home.node_id)
            if other.id != home.id and _rounds(other) == _rounds(home) and set(other.writers) & set(home.writers)
        ]
        return (home, *sorted(others, key=lambda one: one.name))


def _rounds(home: VolumeHome) -> list[tuple[str, int, int]]:
    """Identify each copy's sync cycle. Epochs are left out, as they differ if a volume was added after a move."""
    return [(copy.node_id, copy.serial, copy.taken_at.ToNanoseconds()) for copy in home.copies]


def _given_up(home: VolumeHome) -> VolumeHome:
    changed = plan.changed(home)
    changed.abandoned_epoch = home.epoch
    return changed


def _give_up(tx: Transaction, homes: list[VolumeHome], given_up: list[VolumeHome]) -> None:
    for home, changed in zip(homes, given_up, strict=True):
        stored = promotion.current(home, tx)
        if stored.copies != home.copies or is_unfinished(stored.move) or stored.restore.active:
            raise FailedPrecondition(f"volume {home.name} is being copied, moved or restored: try again")
        written = _given_up(stored)
        plan.set_copies(written, changed.copies)
        tx.update(written)


def _abandon_homes(tx: Transaction, abandoned: list[VolumeHome]) -> None:
    for home in abandoned:
        stored = tx.volume_homes.get(home.id)
        if stored is None or stored.epoch >= home.epoch or is_unfinished(stored.move) or stored.restore.active:
            raise FailedPrecondition(f"volume {home.name} is being moved or restored: try again")
        home.meta.CopyFrom(stored.meta)
        tx.update(plan.changed(home))


def _create_homes(tx: Transaction, lost: list[VolumeHome]) -> None:
    for home in lost:
        if tx.volume_homes.by("name", home.name) or lineages.data_holders(home.name, tx):
            raise FailedPrecondition(f"volume {home.name} has appeared meanwhile: see " + mention("volume ls"))
        tx.create(home)
