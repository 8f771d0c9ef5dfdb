"""The VolumeRounds service: the leader has this node send states of its volumes, or set a former home's aside."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

from flota.base.background import to_the_end
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument
from flota.v1.node_reach import WayTo, as_advertised
from flota.v1.volume_moves import MOVE_SERIALS
from flota.v1.volume_rounds_pb2 import RoundOutcome, RoundRequest, SetAsideRequest, SetAsideResponse
from flota.worker.volumes import space, storage_markers
from flota.worker.volumes.copies.snapshots import NoState, Snapshot, Snapshots
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.transfer import sessions
from flota.worker.volumes.transfer.calls import as_api_errors


def why_not_sent(epoch: int, serial: int, asked: RoundRequest.Volume) -> str:
    """Empty if a directory that was last sent or received as this state may be sent in a round. Pure."""
    if epoch > asked.epoch:
        return f"volume {asked.name} has a later epoch than the round"
    if (epoch, serial) < (asked.copied_epoch, asked.copied_serial):
        return (
            f"volume {asked.name} on its home is older than its copy, which is kept: "
            "shut that node down and promote the copy, or take copies off the mount to give the copy up"
        )
    return ""


class RoundCalls:
    """Calls raise FlotaError."""

    def __init__(
        self, copies: Copies, snapshots: Snapshots, identity: Callable[[], Identity], way_to: WayTo = as_advertised
    ) -> None:
        self._way_to = way_to
        self._copies = copies
        self._snapshots = snapshots
        self._identity = identity

    async def CopyVolumes(self, requests: AsyncIterator[RoundRequest], context: Any) -> AsyncIterator[RoundOutcome]:
        """Senders connect first: a receiver does not wait for as long as a first state may take."""
        if (request := await anext(requests, None)) is None:
            return
        if not request.volumes or any(len(target.peers) != len(request.volumes) for target in request.targets):
            raise InvalidArgument("a round needs volumes, and each target a peer for each of them")
        with as_api_errors():
            for volume in request.volumes:
                self._copies.source(volume.name, volume.epoch)
                await self._copies.discard_fallback(volume.name)
            for peer in (peer for target in request.targets for peer in target.peers):
                peer.host = self._way_to(peer.node_id, peer.host)
            rate = request.bytes_per_second
            async with AsyncExitStack() as stack:
                snapshot = await stack.enter_async_context(self._snapshots.kept([one.name for one in request.volumes]))
                senders = {
                    target.node_id: [
                        await stack.enter_async_context(sessions.sending(self._identity(), path, peer, rate))
                        for path, peer in zip(snapshot.paths, target.peers, strict=True)
                    ]
                    for target in request.targets
                }
                while request is not None:
                    yield await self._round(request, snapshot, senders)
                    # Ending the call deletes the snapshot, which gives its space back to the writer.
                    async with space.watching(snapshot.paths[0], "the local snapshot"):
                        request = await anext(requests, None)

    async def _round(
        self, request: RoundRequest, snapshot: Snapshot, senders: dict[str, list[sessions.Sender]]
    ) -> RoundOutcome:
        try:
            await self._snapshots.renew(snapshot, request.pause_seconds)
        except NoState as error:
            return RoundOutcome(no_state=str(error))
        for volume in request.volumes:
            await self._mark(volume, request.serial)
        faults = await asyncio.gather(*(_send(request, some) for some in senders.values()))
        return RoundOutcome(faults={node_id: fault for node_id, fault in zip(senders, faults, strict=True) if fault})

    async def _mark(self, asked: RoundRequest.Volume, serial: int) -> None:
        """Record the round in volume.json before any copy has it: an empty or restored directory then shows."""
        volumes = self._copies.volumes
        async with volumes.lock(asked.name):
            self._copies.source(asked.name, asked.epoch)
            volume = volumes.get(asked.name)
            assert volume is not None
            if why := why_not_sent(volume.epoch, volume.serial, asked):
                raise FailedPrecondition(why)
            # The new generation tells `_data` from any duplicate that is older than this round.
            await to_the_end(asyncio.to_thread(storage_markers.advance, volumes.directory / asked.name, False))
            # A late round of an earlier leader must not take the mark back.
            if volume.epoch < asked.epoch or not serial < volume.serial < MOVE_SERIALS:
                await to_the_end(asyncio.to_thread(volumes.write, replace(volume, epoch=asked.epoch, serial=serial)))

    async def SetAside(self, request: SetAsideRequest, context: Any) -> SetAsideResponse:
        """May be repeated."""
        with as_api_errors():
            await self._copies.set_aside(request.name, request.epoch)
        return SetAsideResponse()


async def _send(request: RoundRequest, senders: Sequence[sessions.Sender]) -> str:
    """Why the node does not have the state; empty if it has."""
    try:
        for volume, sender in zip(request.volumes, senders, strict=True):
            async for _ in sender.send_pass(volume.epoch, request.serial, settle=True):
                pass
    except FlotaError as error:
        return str(error)
    return ""
