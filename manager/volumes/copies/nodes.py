"""The leader's interface to nodes for volume copies: a protocol, and its implementation with RPCs."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing
from typing import Protocol

from flota.base.background import cancel
from flota.base.deadlines import MAX_DELAY
from flota.manager.nodecalls import NodeCalls
from flota.manager.volumes.handover.free_space import transfer_shortage
from flota.manager.volumes.handover.needs import check_task
from flota.manager.volumes.handover.receive_requests import receive_request
from flota.manager.volumes.handover.transfers import Pass, error_of, next_answer, only, transfer
from flota.rpc.errors import FailedPrecondition, FlotaError, Unavailable
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.volume_moves import MOVE_SERIALS, newest_state
from flota.v1.objects_pb2 import Node, Task, VolumeCopy, VolumeHome
from flota.v1.types_pb2 import WriteFailure
from flota.v1.volume_rounds_pb2 import (
    DiscardDuplicateRequest,
    DiscardDuplicateResponse,
    RoundOutcome,
    RoundRequest,
    SetAsideRequest,
    SetAsideResponse,
)
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    AdoptCopyResponse,
    CheckTaskResponse,
    MeasureVolumesRequest,
    MeasureVolumesResponse,
    PassProgress,
    ReceiveVolumeMessage,
    ReceiveVolumeRequest,
)

_TRANSFERS, _ROUNDS = "/flota.v1.VolumeTransfers/", "/flota.v1.VolumeRounds/"
# The timeout in seconds for a call that only renames directories, or applies one sync cycle.
_TIMEOUT = 300.0
# Is told the id of a target, and the progress of the sync cycle to it.
type OnProgress = Callable[[str, PassProgress], None]


class Link(Protocol):
    """The connections from a home to the nodes with its copies."""

    # The serial of the home's last sync cycle. Managers that were restored from a snapshot know only an earlier one.
    last_serial: int

    async def round(
        self, homes: Sequence[VolumeHome], serial: int, pause: float, rate: int, on_progress: OnProgress
    ) -> RoundOutcome:
        """Run one sync cycle: capture the volumes' state and send it at `rate` bytes a second (0 = no limit).

        Raises FlotaError.
        """
        ...


class CopyNodes(Protocol):
    """The node operations for volume copies. All methods raise FlotaError."""

    async def link(self, homes: Sequence[VolumeHome], node_ids: Sequence[str], stack: AsyncExitStack) -> Link:
        """Connect the home to the given nodes until `stack` is closed.

        A node that refuses the connection is reported as a fault in each sync cycle.
        """
        ...

    async def measure(self, node_id: str, names: Sequence[str], check_writes: bool = False) -> MeasureVolumesResponse:
        """Return the size and state of these volumes and of their copies on the node. See MeasureVolumesRequest."""
        ...

    async def states(self, node_id: str, names: Sequence[str]) -> MeasureVolumesResponse:
        """Like `measure`, but cheap, and without sizes."""
        ...

    async def check_task(self, node: Node, task: Task) -> CheckTaskResponse:
        """Raises FailedPrecondition if the node lacks a path or a device that the task needs."""
        ...

    def transfer(self, target_id: str, request: ReceiveVolumeRequest) -> AbstractAsyncContextManager[Pass]:
        """Open a transfer of the volume itself, without a bandwidth limit."""
        ...

    async def adopt(self, home: VolumeHome, copy: VolumeCopy) -> None:
        """Make the copy's node turn the copy into the volume, with the next epoch."""
        ...

    async def set_aside(self, home: VolumeHome, former: VolumeCopy) -> None:
        """Make a former home rename its outdated directory. With a serial, `former` names a copy."""
        ...

    async def discard_duplicate(self, node_id: str, name: str, copy: MeasureVolumesResponse.Use) -> None:
        """Make the node delete the duplicate of a volume's copy, if the copy is still as it was measured."""
        ...


def round_request(homes: Sequence[VolumeHome], serial: int, pause: float) -> RoundRequest:
    """Build the request for one sync cycle, without its targets."""
    request = RoundRequest(serial=serial, pause_seconds=pause)
    for home in homes:
        newest = newest_state(home)
        request.volumes.add(name=home.name, epoch=home.epoch, copied_epoch=newest[0], copied_serial=newest[1])
    return request


class CalledNodes:
    """CopyNodes through NodeCalls."""

    def __init__(self, calls: NodeCalls) -> None:
        self._calls = calls

    async def link(self, homes: Sequence[VolumeHome], node_ids: Sequence[str], stack: AsyncExitStack) -> Link:
        """See CopyNodes."""
        link = _CalledLink(self._calls, homes[0].node_id, stack)
        names = [home.name for home in homes]
        source = await self.measure(homes[0].node_id, names)
        for home in homes:
            if obstacle := source.volumes[home.name].obstacle:
                raise FailedPrecondition(obstacle)
        link.write_failures = {
            name: use.write_failure for name, use in source.volumes.items() if use.HasField("write_failure")
        }
        link.last_serial = max((use.serial for use in source.volumes.values() if use.serial < MOVE_SERIALS), default=0)
        for node_id in node_ids:
            try:
                if why := transfer_shortage("the copy", source, await self.measure(node_id, names)):
                    raise FailedPrecondition(why, reason=Reason.NO_ROOM)
                target = RoundRequest.Target(node_id=node_id)
                for home in homes:
                    first = await self._receive(home, source.volumes[home.name], node_id, len(homes) > 1, stack)
                    target.peers.append(first.peer)
                link.targets.append(target)
            except FlotaError as error:
                link.refusals[node_id] = error
        return link

    async def measure(self, node_id: str, names: Sequence[str], check_writes: bool = False) -> MeasureVolumesResponse:
        """See CopyNodes."""
        request = MeasureVolumesRequest(names=names, check_writes=check_writes)
        return await self._calls.ask(node_id, f"{_TRANSFERS}MeasureVolumes", request, MeasureVolumesResponse)

    async def states(self, node_id: str, names: Sequence[str]) -> MeasureVolumesResponse:
        """See CopyNodes."""
        request = MeasureVolumesRequest(names=names, states_only=True)
        try:
            async with asyncio.timeout(MAX_DELAY):
                return await self._calls.ask(node_id, f"{_TRANSFERS}MeasureVolumes", request, MeasureVolumesResponse)
        except TimeoutError:
            raise Unavailable(f"node {node_id} has not read its volumes within {MAX_DELAY:g} s") from None

    async def check_task(self, node: Node, task: Task) -> CheckTaskResponse:
        """See CopyNodes."""
        return await check_task(self._calls, node, task)

    def transfer(self, target_id: str, request: ReceiveVolumeRequest) -> AbstractAsyncContextManager[Pass]:
        """See CopyNodes."""
        return transfer(self._calls, target_id, request, 0)

    async def _receive(
        self, home: VolumeHome, use: MeasureVolumesResponse.Use, node_id: str, held: bool, stack: AsyncExitStack
    ) -> ReceiveVolumeMessage:
        request = receive_request(home, use, node_id)
        request.whole, request.held = True, held
        answers = self._calls.call(node_id, f"{_TRANSFERS}ReceiveVolume", only(request))
        await stack.enter_async_context(aclosing(answers))
        first = ReceiveVolumeMessage.FromString(await next_answer(answers))
        # The receiver's error shows up in the next sync cycle.
        reading = asyncio.create_task(error_of(answers))
        stack.push_async_callback(cancel, reading)
        return first

    async def adopt(self, home: VolumeHome, copy: VolumeCopy) -> None:
        """See CopyNodes."""
        request = AdoptCopyRequest(
            name=home.name, home_id=home.id, epoch=copy.epoch, serial=copy.serial, new_epoch=home.epoch + 1
        )
        try:
            async with asyncio.timeout(_TIMEOUT):
                await self._calls.ask(copy.node_id, f"{_TRANSFERS}AdoptCopy", request, AdoptCopyResponse)
        except TimeoutError:
            raise Unavailable(f"{copy.hostname} has not made its copy the volume within {_TIMEOUT:g} s") from None

    async def set_aside(self, home: VolumeHome, former: VolumeCopy) -> None:
        """See CopyNodes."""
        request = SetAsideRequest(name=home.name, epoch=former.epoch, copy_serial=former.serial)
        await self._calls.ask(former.node_id, f"{_ROUNDS}SetAside", request, SetAsideResponse)

    async def discard_duplicate(self, node_id: str, name: str, copy: MeasureVolumesResponse.Use) -> None:
        """See CopyNodes."""
        request = DiscardDuplicateRequest(name=name, epoch=copy.epoch, serial=copy.serial)
        try:
            async with asyncio.timeout(_TIMEOUT):
                await self._calls.ask(node_id, f"{_ROUNDS}DiscardDuplicate", request, DiscardDuplicateResponse)
        except TimeoutError:
            raise Unavailable(f"node {node_id} has not deleted {name}.copy/incoming within {_TIMEOUT:g} s") from None


class _CalledLink:
    def __init__(self, calls: NodeCalls, node_id: str, stack: AsyncExitStack) -> None:
        self.last_serial = 0
        self.targets: list[RoundRequest.Target] = []
        self.refusals: dict[str, FlotaError] = {}
        # What the targets were told, by the volume's name.
        self.write_failures: dict[str, WriteFailure] = {}
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._answers = calls.call(node_id, f"{_ROUNDS}CopyVolumes", self._queued())
        stack.push_async_callback(self._answers.aclose)

    async def _queued(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._requests.get()

    async def round(
        self, homes: Sequence[VolumeHome], serial: int, pause: float, rate: int, on_progress: OnProgress
    ) -> RoundOutcome:
        outcome = RoundOutcome()
        if self.targets:
            request = round_request(homes, serial, pause)
            request.bytes_per_second = rate
            request.reports_progress = True
            request.targets.extend(self.targets)
            for volume in request.volumes:
                if volume.name in self.write_failures:
                    volume.write_failure.CopyFrom(self.write_failures[volume.name])
            self._requests.put_nowait(request.SerializeToString())
            while (outcome := RoundOutcome.FromString(await next_answer(self._answers))).progress:
                for node_id, progress in outcome.progress.items():
                    on_progress(node_id, progress)
        for node_id, refusal in self.refusals.items():
            outcome.faults[node_id] = str(refusal)
            outcome.fault_reasons[node_id] = refusal.reason or ""
        return outcome
