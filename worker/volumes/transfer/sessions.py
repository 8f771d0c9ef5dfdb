"""The worker's side of transfers: each end is a helper process, which lives as long as the block that opened it."""

import asyncio
import secrets
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from flota.base.background import to_the_end
from flota.base.processes import programs
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import Unavailable
from flota.specs.messages.error_reasons import Reason
from flota.v1.volume_transfers_pb2 import PassProgress, ReceiveVolumeMessage, ReceiveVolumeRequest, TransferPeer

# Seconds for a killed helper to leave a system call, such as the sync of a busy disk.
_END_LIMIT = 600.0


class DiskError(Unavailable):
    """A helper could not read `path` at or after `offset`. Without a path, its file system has failed a write."""

    def __init__(self, message: str, path: str | None = None, offset: int = 0) -> None:
        super().__init__(message)
        self.path, self.offset = path, offset


def failure(report: dict[str, Any]) -> Unavailable:
    """Return the error that a helper has reported."""
    if "disk" in report:
        return DiskError(report["error"], **report["disk"])
    return Unavailable(report["error"], reason=Reason(report["reason"]) if "reason" in report else None)


class Helper(programs.Child):
    """A helper process that reads and writes JSON lines. Raises OSError."""

    def __init__(self, module: str) -> None:
        super().__init__((sys.executable, "-P", "-X", "utf8", "-m", module), stdin=programs.PIPE, own_group=False)

    async def answer(self) -> dict[str, Any]:
        """Return the next message; empty after the helper has exited successfully. Raises Unavailable."""
        if (message := await self.receive()) is None:
            async with asyncio.timeout(_END_LIMIT):
                if status := await self.wait():
                    raise Unavailable(f"the transfer's process was ended (status {status})")
            return {}
        if "error" in message:
            raise failure(message)
        return message

    async def close(self) -> None:
        """Kill the helper, and wait until it can no longer write to a volume. Raises TimeoutError."""
        async with aclosing(self):
            if not await self.stop(grace=_END_LIMIT):
                raise TimeoutError


@asynccontextmanager
async def _helper(module: str, **first_order: object) -> AsyncIterator[Helper]:
    helper = Helper(f"flota.worker.volumes.transfer.{module}")
    try:
        await helper.send(first_order)
        yield helper
    finally:
        await to_the_end(helper.close())


class Sender:
    """The sending end of a transfer. It is unusable after an error."""

    def __init__(self, helper: Helper) -> None:
        self._helper = helper

    async def send_pass(self, epoch: int, serial: int, *, settle: bool) -> AsyncIterator[PassProgress]:
        """Bring the copy to the source's state. Raises Unavailable.

        Serial 0 means that the source is changing, so the result is inconsistent. For `settle`, see Differ.changes.
        """
        await self._helper.send({"epoch": epoch, "serial": serial, "settle": settle})
        while reply := await self._helper.answer():
            yield PassProgress(**reply)
            if reply.get("done"):
                return
        raise Unavailable("the transfer has ended")


@asynccontextmanager
async def sending(
    identity: Identity, source: Path, peer: TransferPeer, bytes_per_second: int = 0
) -> AsyncIterator[Sender]:
    """Connect to a receiver. Both ends keep their indexes until the block ends. Raises OSError."""
    async with _helper(
        "sender", identity=str(identity.directory), source=str(source), bytes_per_second=bytes_per_second,
        node_id=peer.node_id, host=peer.host, port=peer.port, token=peer.token,
    ) as helper:  # fmt: skip
        yield Sender(helper)


class Receiver:
    """The receiving end of a transfer."""

    def __init__(self, helper: Helper, peer: TransferPeer) -> None:
        self.helper = helper
        self._peer = peer

    async def messages(self) -> AsyncIterator[ReceiveVolumeMessage]:
        """Yield the listening address, and then each stored state until the sender disconnects. Raises Unavailable."""
        while reply := await self.helper.answer():
            if "port" in reply:
                self._peer.port = reply["port"]
            yield ReceiveVolumeMessage(peer=self._peer) if "port" in reply else ReceiveVolumeMessage(**reply)


@asynccontextmanager
async def receiving(
    identity: Identity, host: str, directory: Path, request: ReceiveVolumeRequest
) -> AsyncIterator[Receiver]:
    """Wait at `host` for the request's sender. `directory` has the copy's volume.json and _data. Raises OSError."""
    peer = TransferPeer(node_id=identity.node_id, host=host, token=secrets.token_hex(16))
    async with _helper(
        "receiver", identity=str(identity.directory), directory=str(directory), host=host, token=peer.token,
        sender_id=request.sender_node_id, epoch=request.epoch, whole=request.whole, held=request.held,
        recorded=bool(request.recorded_serial),
    ) as helper:  # fmt: skip
        yield Receiver(helper, peer)


async def replay(directory: Path) -> None:
    """Apply a copy's journal, if it has one. Raises Unavailable, OSError."""
    async with _helper("receiver", directory=str(directory), sender_id="") as helper:
        await helper.answer()


async def duplicate(directory: Path) -> None:
    """Create the duplicate of a copy (incoming.py). Raises Unavailable, OSError."""
    async with _helper("receiver", directory=str(directory), sender_id="", duplicate=True) as helper:
        await helper.answer()
