"""Both ends of the streams between members, without a network. test_services.py tests them over gRPC."""

import asyncio
from contextlib import nullcontext
from random import Random

import grpc.aio
import pytest

from flota.manager.raft import snapshots, transport
from flota.manager.raft.interface import RaftConfig
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs.features import LEVEL
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.raft_pb2 import (
    ConfState,
    Entry,
    Member,
    MemberHistory,
    MemberTimings,
    RaftBatch,
    RaftCheckResponse,
    RaftStreamReply,
    SnapshotMeta,
    TermStart,
)
from tests.unit.manager.raft.cores import configuration
from tests.unit.manager.raft.driver import Context, begin, driven, failing, kind_of, message, now, settle, stream_of


def rpc_error(code):
    return grpc.aio.AioRpcError(grpc.StatusCode[code], (), (), "details")


class Call:
    """A call to member 2."""

    def __init__(self, channel):
        self.channel, self.began = channel, now()
        self.written, self.replies = [], asyncio.Queue()
        self.is_cancelled = self.is_complete = False

    async def wait_for_connection(self):
        await asyncio.sleep(self.channel.connect_time)
        if self.channel.error:
            raise self.channel.error

    async def write(self, request):
        await asyncio.sleep(self.channel.write_time)
        if self.channel.is_closed:
            raise asyncio.InvalidStateError
        self.written.append(request)

    async def read(self):
        if isinstance(reply := await self.replies.get(), Exception):
            raise reply
        return reply

    async def done_writing(self):
        self.is_complete = True

    def cancel(self):
        self.is_cancelled = True

    def __await__(self):
        return self.wait_for_connection().__await__()


class Channel:
    """The channel to member 2, and its stub."""

    connect_time = write_time = 0
    error, is_closed = None, False

    def __init__(self):
        self.calls = []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    def call(self, *_, **__):
        self.calls.append(Call(self))
        return self.calls[-1]

    Stream = SendSnapshot = call

    async def Check(self, *_, **options):
        if "timeout" in options:
            await Call(self)
        return RaftCheckResponse()


async def connect(driver):
    """Start a member that never ticks, with the real transport."""
    channel = Channel()
    driver.patch.setattr(transport, "RaftTransportStub", lambda channel: channel)
    sender = transport.RaftTransport("m1", lambda _: channel, Random(0))
    await driver.start(configuration([1, 2]), transport=sender, config=RaftConfig(tick=60))
    return channel


def heartbeat(number):
    return message(1, "HEARTBEAT", to=2, index=number)


@driven
async def test_each_stream_begins_with_all_reports_and_then_carries_only_changes(driver):
    channel = await connect(driver)
    for _ in range(2):
        call = channel.calls[-1]
        await asyncio.sleep(0.2)
        first, keepalive = call.written
        assert (first.sender, first.messages) == (driver.node.member, [message(1, "UNSPECIFIED", to=2)])
        assert (first.HasField("timings"), first.history.raft_id) == (True, 1)
        assert keepalive == RaftBatch(clock_ms=keepalive.clock_ms)
        assert (driver.peers.reachable(2), driver.peers.addresses(connected=True)) == (True, ["m2:2377"])
        call.replies.put_nowait(grpc.aio.EOF)
        await settle()
        assert (call.is_cancelled, driver.peers.reachable(2)) == (True, False)
        await asyncio.sleep(0.13)


@pytest.mark.parametrize("limit", [("_BATCH_MESSAGES", 2), ("_BATCH_BYTES", 2 * heartbeat(1).ByteSize())])
@driven
async def test_batches_and_the_queue_are_limited_and_messages_postpone_the_keepalive(driver, limit):
    driver.patch.setattr(transport, *limit)
    driver.patch.setattr(transport, "_QUEUE_BYTES", 3 * heartbeat(1).ByteSize())
    [call] = (await connect(driver)).calls
    for _ in range(2):
        call.written.clear()
        for number in range(1, 5):
            driver.peers.send(heartbeat(number))
        await asyncio.sleep(0.15)
        assert [[sent.index for sent in batch.messages] for batch in call.written] == [[1, 2], [3]]


@driven
async def test_a_new_stream_carries_no_message_from_before(driver):
    driver.patch.setattr(transport, "_QUEUE_BYTES", heartbeat(1).ByteSize())
    channel = await connect(driver)
    channel.write_time, channel.is_closed = 0.007, True
    for number in (1, 2, 3):
        driver.peers.send(heartbeat(number))
        await settle()
    channel.write_time, channel.is_closed = 0, False
    await asyncio.sleep(0.13)
    driver.peers.send(heartbeat(4))
    await settle()
    assert [batch.messages for batch in channel.calls[1].written[1:]] == [[heartbeat(4)]]


@driven
async def test_a_leader_probes_after_a_broken_stream_or_a_dropped_append(driver):
    channel = await connect(driver)
    raft = driver.node.raft
    for kind in ("TIMEOUT_NOW", "VOTE_RESPONSE", "APPEND_RESPONSE"):
        await driver.receive(2, kind, index=2)
    channel.calls[0].replies.put_nowait(grpc.aio.EOF)
    await settle()
    assert raft.probes(2)
    await driver.receive(2, "APPEND_RESPONSE", index=2)
    for kind in ("HEARTBEAT", "APPEND"):
        driver.peers.send(message(1, kind, to=2))
        assert raft.probes(2) == (kind == "APPEND")
    await asyncio.sleep(0.13)
    assert "HEARTBEAT" in [kind_of(sent) for batch in channel.calls[1].written for sent in batch.messages]


@driven
async def test_reconnecting_backs_off_until_it_succeeds_and_ends_with_the_membership(driver):
    channel = await connect(driver)
    channel.error = rpc_error("UNAVAILABLE")
    channel.calls[0].replies.put_nowait(channel.error)
    await asyncio.sleep(3)
    assert 4 < len(channel.calls) < 12
    assert not driver.peers.reachable(2)
    channel.error = None
    await asyncio.sleep(2.5)
    channel.calls[-1].replies.put_nowait(grpc.aio.EOF)
    await asyncio.sleep(0.13)
    assert driver.peers.reachable(2)
    for members in ([Member(raft_id=2, address="moved")], []):
        call = channel.calls[-1]
        assert not call.is_cancelled
        driver.peers.set_peers(members)
        await settle()
        assert call.is_cancelled


@pytest.mark.parametrize(("later_connect_time", "connected_at", "winner"), [(9, 9, 0), (0, 2, 1)])
@driven
async def test_a_slow_attempt_to_connect_goes_on_beside_short_ones(driver, later_connect_time, connected_at, winner):
    channel = await connect(driver)
    channel.connect_time = 9
    driver.peers.redirect(2, "moved")
    await settle()
    channel.connect_time = later_connect_time
    await asyncio.sleep(connected_at - 0.1)
    assert not driver.peers.reachable(2)
    await asyncio.sleep(0.2)
    assert [number for number, call in enumerate(channel.calls[1:]) if call.written] == [winner]


@driven
async def test_a_large_batch_is_sent_in_fragments(driver):
    [call] = (await connect(driver)).calls
    large = message(1, "APPEND", to=2, entries=[Entry(data=bytes(100_000))])
    driver.peers.send(large)
    await settle()
    batches = call.written[1:]
    # This member does not lead, so its fragments carry no heartbeats.
    assert [len(batch.messages) for batch in batches] == [0] * 4
    assert RaftBatch.FromString(b"".join(batch.fragment for batch in batches)).messages == [large]


@pytest.mark.parametrize(("write_time", "is_delivered"), [(5, True), (7, False)])
@driven
async def test_a_snapshot_fails_only_when_it_makes_no_progress(driver, write_time, is_delivered):
    driver.patch.setattr("flota.base.deadlines.SNAPSHOT_STALL_TIMEOUT", 6)
    channel = await connect(driver)
    channel.write_time = write_time
    with nullcontext() if is_delivered else pytest.raises(Unavailable, match="stalled"):
        await driver.peers.deliver_snapshot(heartbeat(1), stream_of(b"a"))


@pytest.mark.parametrize(("added_round_trip", "seconds"), [(0.1, 0), (1, 3)])
@driven
async def test_a_snapshot_slows_down_while_heartbeats_wait_behind_it(driver, added_round_trip, seconds):
    await connect(driver)
    round_trips = iter([0.5, *[0.5 + added_round_trip] * 3])
    driver.peers.round_trips.seconds = lambda _: next(round_trips)
    began = now()
    await driver.peers.deliver_snapshot(heartbeat(1), stream_of(b"a"))
    assert now() - began == pytest.approx(seconds, abs=0.01)


@driven
async def test_peers_may_change_while_the_transport_is_stopped(driver):
    channel = await connect(driver)
    await driver.crash()
    driver.peers.set_peers([Member(raft_id=3, address="m3")])
    driver.peers.redirect(3, "moved")
    await settle()
    assert (driver.peers.addresses(), len(channel.calls)) == (["moved"], 1)


@pytest.mark.parametrize(
    ("reply", "is_removed"),
    [
        (RaftStreamReply(), False),
        (RaftStreamReply(error="removed"), True),
        (rpc_error("UNAVAILABLE"), False),
        (rpc_error("PERMISSION_DENIED"), True),
    ],
)
@driven
async def test_only_a_refusal_of_its_stream_removes_a_member(driver, reply, is_removed):
    (await connect(driver)).calls[0].replies.put_nowait(reply)
    await settle()
    assert driver.node.removed.is_set() == is_removed


@pytest.mark.parametrize("is_closed", [False, True])
@driven
async def test_a_refused_snapshot_fails_with_the_receivers_error(driver, is_closed):
    channel = await connect(driver)
    channel.error, channel.is_closed = rpc_error("FAILED_PRECONDITION"), is_closed
    with pytest.raises(FailedPrecondition):
        await driver.peers.deliver_snapshot(heartbeat(1), stream_of(b"a"))
    assert channel.calls[-1].is_cancelled
    channel.error = rpc_error("DEADLINE_EXCEEDED")
    with pytest.raises(FailedPrecondition, match="no answer"):
        await driver.peers.check("m2:2377")


async def deliver(servicer, *batches):
    set_caller(Caller(Kind.CALLER_MANAGER, "m2"))
    return [reply.error async for reply in servicer.Stream(stream_of(*batches), Context())]


@pytest.mark.parametrize("stops", [False, True])
@driven
async def test_the_chunks_of_a_snapshot_restore_it_unless_the_receiver_stops(driver, stops):
    channel = await connect(driver)
    meta = SnapshotMeta(index=9, term=2, conf_state=configuration([1, 2]))
    await driver.peers.deliver_snapshot(message(2, "SNAPSHOT", to=2, term=2, snapshot=meta), stream_of(b"2 ", b"61\n"))
    call, servicer = channel.calls[-1], driver.peers.servicer
    assert call.is_complete
    call.written[0].message.to = 1

    async def chunks(stop_after=None):
        for number, chunk in enumerate(call.written):
            yield chunk
            if number == stop_after:
                driver.peers.detach()

    set_caller(Caller(Kind.CALLER_MANAGER, "m2"))
    with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
        await servicer.SendSnapshot(chunks(stop_after=1), Context())
    servicer.attach(driver.node)
    with failing(snapshots, "write_all"), pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
        await servicer.SendSnapshot(chunks(), Context())
    await servicer.SendSnapshot(chunks(stop_after=3 if stops else None), Context())
    await settle()
    assert (driver.state.values, driver.files("snapshots/*.tmp")) == ([] if stops else [b"a"], [])


@driven
async def test_a_stream_waits_briefly_for_the_member_to_start(driver):
    node, servicer = await driver.start(), transport.TransportServicer("m1")
    batch = RaftBatch(messages=[message(2, "HEARTBEAT", term=5)])
    assert await servicer.Check(None, None) == RaftCheckResponse(node_id="m1")
    with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
        await deliver(servicer, batch)
    delivery = await begin(deliver(servicer, batch))
    servicer.attach(node)
    await settle()
    answer = await servicer.Check(None, None)
    assert (delivery.result(), answer.address, answer.history.term) == ([], "m1:2377", 5)


@driven
async def test_a_members_reports_hold_until_it_connects_with_others(driver):
    node = await driver.lead()
    servicer, hello = driver.peers.servicer, [message(2, "UNSPECIFIED")]
    conflicting = MemberHistory(term_starts=[TermStart(index=2, term=2)])
    await deliver(servicer, RaftBatch(messages=hello, history=conflicting, timings={"lag_ms": 50}), RaftBatch())
    assert (node.members[1].diverged, servicer.heard) == (True, {})
    sender = Member(raft_id=2, node_id="m2", address="moved")
    first = RaftBatch(messages=hello, sender=sender, feature_level=LEVEL, timings={})
    await deliver(servicer, first, RaftBatch(trouble="EIO"))
    assert (node.members[1].diverged, servicer.heard, servicer.timings, servicer.problems) == (
        False,
        {2: now()},
        {2: MemberTimings()},
        {},
    )
    assert "moved" in node.finder.addresses


@driven
async def test_a_removed_sender_is_told_so_and_ignored(driver):
    node = await driver.start(ConfState(voters=[1, 3], removed=[2]))
    errors = await deliver(driver.peers.servicer, RaftBatch(messages=[message(2, "HEARTBEAT", term=5)]))
    assert (errors, node.raft.term) == (["member 2 was removed from the swarm's managers"], 1)


@driven
async def test_a_slow_stream_frees_only_the_space_of_the_messages_that_it_took(driver):
    driver.patch.setattr(transport, "_BATCH_MESSAGES", 1)
    driver.patch.setattr(transport, "_QUEUE_BYTES", 2 * heartbeat(1).ByteSize())
    channel = await connect(driver)
    channel.write_time = 0.02
    for numbers in ((1, 2), (3, 4)):
        for number in numbers:
            driver.peers.send(heartbeat(number))
        await settle()
    await asyncio.sleep(0.1)
    assert [batch.messages[0].index for batch in channel.calls[0].written[1:]] == [1, 2, 3]


@driven
async def test_a_later_batch_keeps_the_reports_of_the_first(driver):
    await driver.start()
    servicer, sender = driver.peers.servicer, configuration().members[1]
    first = RaftBatch(messages=[message(2, "UNSPECIFIED")], sender=sender, feature_level=LEVEL, timings={"lag_ms": 50})
    await deliver(servicer, first, RaftBatch())
    assert (servicer.levels, driver.peers.timings_of(2).lag_ms) == ({2: LEVEL}, 50)


@driven
async def test_a_member_that_was_alone_connects_to_each_new_peer_once(driver):
    channel = await connect(driver)
    for voters in ([1], [1, 2], [1, 2, 3]):
        driver.peers.set_peers(configuration(voters).members)
        await settle()
    assert [call.is_cancelled for call in channel.calls] == [True, False, False]
