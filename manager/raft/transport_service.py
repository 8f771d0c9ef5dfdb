"""The receiving side of transport.py: message streams, and a separate call for each snapshot.

The service is added to the server before the local member exists, because a joining manager must answer `Check`.
"""

import asyncio
import copy
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Protocol

import grpc

from flota.base.background import wait_at_most
from flota.manager.raft import membership
from flota.manager.raft.core import Raft, sender_of
from flota.manager.raft.history import HistoryWatch
from flota.manager.raft.incoming_snapshot import IncomingSnapshot
from flota.manager.raft.round_trips import RoundTrips
from flota.manager.raft.snapshot_transfer import SnapshotInbox, TransferRefused
from flota.manager.raft.timings import Timings
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from flota.rpc.handler_runner import LARGEST_TAKEN
from flota.specs.features import OLDEST_LEVEL, OLDEST_RELEASE
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.raft_pb2 import (
    Member,
    MemberTimings,
    RaftBatch,
    RaftCheckRequest,
    RaftCheckResponse,
    RaftMessage,
    RaftStreamReply,
    SnapshotReply,
)
from flota.v1.raft_pb2_grpc import RaftTransportServicer

# Seconds that an incoming stream waits for the local member to start.
_START_TIMEOUT = 1.0


class Receiver(Protocol):
    """The member (node.py), as the transport sees it. All calls come from the event loop and return at once."""

    raft: Raft
    # This member, with the address under which others reach it.
    member: Member
    timings: Timings
    history: HistoryWatch

    @property
    def disk_problem(self) -> str:
        """Why this member cannot write to its disk, and so cannot participate; empty if it can."""

    def receive(self, messages: Iterable[RaftMessage]) -> None:
        """Process incoming messages."""

    def add_sender(self, member: Member) -> None:
        """Connect back to a member that has connected to this one, even if it is not in the configuration yet."""

    def connected(self) -> None:
        """Called when a stream to another member has been opened."""

    def begin_snapshot(self, message: RaftMessage) -> IncomingSnapshot:
        """Return the destination for a snapshot that is starting to arrive."""

    def receive_snapshot(self, message: RaftMessage, arrival: IncomingSnapshot) -> None:
        """Take ownership of a snapshot that has been fully received and written to disk."""

    def mark_removed(self, reason: str) -> None:
        """Called when another member reports that this member was removed."""


class TransportServicer(RaftTransportServicer):
    """The RaftTransport gRPC service."""

    def __init__(self, node_id: str, other_addresses: Callable[[], Iterable[str]] = tuple) -> None:
        self._node_id = node_id
        self._other_addresses = other_addresses
        self.receiver: Receiver | None = None
        self._begun = asyncio.Event()
        # By Raft id: the time of each member's last healthy batch, and the disk errors that members have reported.
        self.heard: dict[int, float] = {}
        self.problems: dict[int, str] = {}
        # The feature level that each member last reported.
        self.levels: dict[int, int] = {}
        # The node ids of the managers whose last stream was refused for their release.
        self.too_old: set[str] = set()
        self.timings: dict[int, MemberTimings] = {}
        self.round_trips = RoundTrips()
        # When the last fragment of a large batch, or chunk of a snapshot, arrived.
        self.bulk_data_at = float("-inf")
        self._inbox = SnapshotInbox()

    def attach(self, receiver: Receiver) -> None:
        """Set the member that receives the messages.

        Until then, incoming streams wait briefly and are then rejected.
        """
        self.receiver = receiver
        self._begun.set()

    def detach(self) -> None:
        """Stop accepting messages, and delete an incomplete snapshot."""
        self.receiver = None
        self._inbox.discard()

    async def _wait_for_start(self) -> Receiver | None:
        """Wait briefly for the local member to start: a leader connects as soon as it learns of a joining manager."""
        await wait_at_most(_START_TIMEOUT, self._begun.wait())
        return self.receiver

    async def Stream(self, request_iterator: Any, context: Any) -> AsyncIterator[RaftStreamReply]:
        """Receive batches until the peer disconnects."""
        sender = 0
        fragments = bytearray()
        caller = current_caller()
        if caller.kind != Kind.CALLER_MANAGER:
            yield RaftStreamReply(error=f"node {caller.node_id} is none of the swarm's managers")
            return
        try:
            async for batch in request_iterator:
                receiver = self.receiver or await self._wait_for_start()
                if receiver is None:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "this manager is starting or stopping")
                    return
                if batch.HasField("sender") and batch.feature_level < OLDEST_LEVEL:
                    self.too_old.add(caller.node_id)
                    # Not a reply with an error, which would tell the sender that it was removed.
                    raise FailedPrecondition(f"a manager needs flota {OLDEST_RELEASE} or later in this swarm")
                if batch.fragment:
                    self._reassemble(fragments, batch)
                _check_sender(receiver, batch.messages, batch.sender.node_id, sender)
                if batch.messages:
                    sender = sender_of(batch.messages[0])
                if sender in receiver.raft.conf.removed:
                    yield RaftStreamReply(error=f"member {sender:x} was removed from the swarm's managers")
                    return
                self.round_trips.record(batch, sender, time.monotonic())
                if batch.HasField("history") or batch.HasField("sender"):
                    receiver.history.compare(sender, batch.history)
                if sender not in receiver.history.conflicts:
                    self._note(sender, batch.trouble)
                if batch.HasField("sender"):
                    self.too_old.discard(caller.node_id)
                    self.levels[sender] = batch.feature_level
                    receiver.add_sender(batch.sender)
                if batch.HasField("timings"):
                    # A submessage would keep the whole batch in memory.
                    self.timings[sender] = copy.deepcopy(batch.timings)
                if batch.messages:
                    receiver.receive([message for message in batch.messages if message.to == receiver.raft.id])
        finally:
            self.problems.pop(sender, None)

    def _reassemble(self, fragments: bytearray, batch: RaftBatch) -> None:
        """Collect the batch's fragment. The last one adds the large batch's messages to `batch`."""
        self.bulk_data_at = time.monotonic()
        fragments += batch.fragment
        if len(fragments) > LARGEST_TAKEN:
            raise InvalidArgument(f"a batch has more than {LARGEST_TAKEN:,} bytes")
        if batch.is_last_fragment:
            batch.MergeFromString(bytes(fragments))
            fragments.clear()

    def _note(self, sender: int, problem: str) -> None:
        if problem:
            self.problems[sender] = problem
        else:
            self.heard[sender] = time.monotonic()
            self.problems.pop(sender, None)

    async def SendSnapshot(self, request_iterator: Any, context: Any) -> SnapshotReply:
        """Receive one snapshot, or the rest of one."""
        receiver, call = self.receiver, object()
        message: RaftMessage | None = None
        arrival: IncomingSnapshot | None = None
        try:
            async for chunk in request_iterator:
                if receiver is None or self.receiver is not receiver:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "this manager is starting or stopping")
                    return SnapshotReply()
                if message is None:
                    message = chunk.message
                    _check_sender(receiver, [message])
                    if message.to != receiver.raft.id:
                        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the snapshot is for another member")
                    self._inbox.begin(call, chunk, receiver.begin_snapshot)
                self.bulk_data_at = time.monotonic()
                await self._inbox.write(call, chunk)
                if chunk.last:
                    arrival = self._inbox.take(call)
            if arrival is None or message is None or receiver is None:
                raise TransferRefused("the snapshot is not complete")
            await arrival.finish()
            if self.receiver is receiver:
                receiver.receive_snapshot(message, arrival)
                arrival = None
        except TransferRefused as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        except OSError as error:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"the snapshot cannot be written: {error}")
        finally:
            if arrival is not None:
                arrival.discard()
        return SnapshotReply()

    async def Check(self, request: RaftCheckRequest, context: Any) -> RaftCheckResponse:
        """Confirm that this node's Raft service answers here."""
        response = RaftCheckResponse(node_id=self._node_id, other_addresses=self._other_addresses())
        if self.receiver is not None:
            response.address = self.receiver.member.address
            response.history.CopyFrom(self.receiver.history.current())
        if (partial := self._inbox.partial) is not None:
            response.partial_snapshot.CopyFrom(partial)
        return response


def _check_sender(receiver: Receiver, messages: Iterable[RaftMessage], introduced: str = "", sender: int = 0) -> None:
    """Raise PermissionDenied unless the messages' sender and the node id `introduced` both match the calling node.

    `sender` is the member that sent earlier messages on the same stream.
    """
    node_id = current_caller().node_id
    senders = {sender_of(message) for message in messages}
    known = (membership.find(receiver.raft.conf, id) for id in senders)
    others = {introduced, *(member.node_id for member in known if member is not None)} - {"", node_id}
    if others or len(senders | ({sender} if sender else set())) > 1:
        raise PermissionDenied(f"node {node_id} may not speak for {', '.join(sorted(others)) or 'several members'}")
