"""What a member's gRPC services accept from another manager, and what they refuse."""

import zlib

import grpc.aio
import pytest

from flota.manager.raft.membership_service import MembershipServicer
from flota.rpc.channels import node_channel
from flota.rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from flota.specs.features import OLDEST_LEVEL
from flota.specs.messages.error_reasons import Reason, reason_from_text
from flota.v1.raft_pb2 import (
    Member,
    MemberTimings,
    RaftBatch,
    RaftJoinRequest,
    RaftLeaveRequest,
    RaftMessage,
    SnapshotChunk,
)
from flota.v1.raft_pb2_grpc import RaftTransportStub
from tests.addresses import free_address
from tests.unit.manager.raft.machines import Machines, eventually

PEER = 77


@pytest.fixture
async def machines(tmp_path):
    machines = Machines(tmp_path)
    await machines.up(1)
    yield machines
    await machines.down()


@pytest.fixture
def first(machines):
    return machines.all["m1"]


@pytest.fixture
async def stub(machines, first):
    async with node_channel(machines.make("m2").identity, first.address) as channel:
        yield RaftTransportStub(channel)


def message(sender=PEER, **fields):
    return RaftMessage(**{"from": sender}, **fields)


async def test_a_stream_carries_its_senders_level_timings_and_disk_errors(first, stub):
    transport = first.node.transport
    slow = MemberTimings(write_ms=900)
    sender = Member(raft_id=PEER, node_id="m2")
    misdirected = message(type=RaftMessage.TYPE_HEARTBEAT, to=5, term=1000)
    call = stub.Stream()
    await call.write(
        RaftBatch(messages=[misdirected], sender=sender, feature_level=OLDEST_LEVEL, timings=slow, trouble="EIO")
    )
    await eventually(lambda: transport.problem_of(PEER) == "EIO")
    assert transport.last_contact(PEER) == float("-inf")
    await call.write(RaftBatch())
    await eventually(lambda: not transport.problem_of(PEER))
    assert transport.last_contact(PEER) > 0
    assert (transport.timings_of(PEER), transport.servicer.levels[PEER]) == (slow, OLDEST_LEVEL)
    assert first.node.raft.term < 1000
    assert transport.addresses() == []


async def test_a_manager_that_is_too_old_is_not_heard_and_not_told_that_it_was_removed(first, stub):
    heartbeat = message(type=RaftMessage.TYPE_HEARTBEAT, to=first.node.raft.id, term=1000)
    call = stub.Stream()
    await call.write(
        RaftBatch(messages=[heartbeat], sender=Member(raft_id=PEER, node_id="m2"), feature_level=OLDEST_LEVEL - 1)
    )
    assert "a manager needs flota 0.12.0 or later" in await call.details()
    assert first.node.raft.term < 1000


async def test_a_manager_that_is_too_old_is_named_until_it_is_upgraded(machines):
    second = machines.make("m2")
    await second.start(join=machines.all["m1"].address)
    await second.node.wait_until_voter()
    first, sender = machines.all["m1"], second.node.member
    await second.stop()
    hello = message(sender.raft_id, to=first.node.raft.id)
    async with node_channel(second.identity, first.address) as channel:
        for level in (OLDEST_LEVEL - 1, OLDEST_LEVEL):
            call = RaftTransportStub(channel).Stream([RaftBatch(messages=[hello], sender=sender, feature_level=level)])
            await call.code()
            is_named = "refused because its flota is before 0.12.0" in str(first.node.quorum.error())
            assert is_named == (level < OLDEST_LEVEL)


async def test_a_stream_belongs_to_one_member(stub):
    call = stub.Stream()
    await call.write(RaftBatch(messages=[message()]))
    await call.write(RaftBatch(messages=[message(PEER + 1)]))
    assert "may not speak for several members" in await call.details()


@pytest.mark.parametrize("fault", ["for another member", "wrong checksum", "starting or stopping"])
async def test_a_faulty_snapshot_is_refused_and_leaves_no_file(first, stub, fault):
    if fault == "starting or stopping":
        first.node.transport.detach()
    chunk = SnapshotChunk(
        message=message(to=5 if fault == "for another member" else first.node.raft.id),
        data=b"state",
        checksum=0 if fault == "wrong checksum" else zlib.crc32(b"state"),
        last=True,
    )
    call = stub.SendSnapshot()
    await call.write(chunk)
    with pytest.raises(grpc.aio.AioRpcError, match=fault):
        await call
    await eventually(lambda: not list(first.directory.glob("snapshots/*.tmp")))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"address": "2377"}, InvalidArgument),
        ({"address": "m2:port"}, InvalidArgument),
        ({"feature_level": 6}, FailedPrecondition),
        # These requests are valid, and fail only because no member runs.
        ({"feature_level": 7}, Unavailable),
        ({"feature_level": 6, "raft_id": PEER}, Unavailable),
    ],
)
async def test_a_join_needs_a_port_and_a_new_member_needs_the_swarms_level(fields, error):
    with pytest.raises(error):
        await MembershipServicer(lambda: 7).Join(RaftJoinRequest(**{"address": "m2:2377"} | fields), None)


async def test_a_join_from_an_address_that_refuses_connections_gives_the_reason(first):
    with pytest.raises(FailedPrecondition, match=r"cannot reach this one .*refused.*--advertise-addr") as caught:
        await first.node.transport.join(first.address, free_address())
    # `node add` gets only the text, through SSH.
    assert reason_from_text(str(caught.value)) is caught.value.reason is Reason.JOINER_UNREACHABLE


async def test_a_found_address_holds_until_the_members_configured_address_changes(first):
    transport = first.node.transport
    configured, found, changed = (free_address() for _ in range(3))
    transport.redirect(PEER, found)
    transport.set_peers([first.node.member, Member(raft_id=PEER, address=configured)])
    assert (transport.addresses(), transport.addresses(connected=True)) == ([configured], [])
    assert not transport.reachable(PEER)
    transport.redirect(PEER, found)
    transport.set_peers([Member(raft_id=PEER, address=configured)])
    assert transport.address_of(PEER) == found
    transport.set_peers([Member(raft_id=PEER, address=changed)])
    assert transport.address_of(PEER) == changed
    transport.set_peers([])
    transport.send(message(to=PEER))
    assert (transport.address_of(PEER), transport.reachable(PEER)) == ("", False)
    with pytest.raises(Unavailable, match="no member"):
        await transport.deliver_snapshot(message(to=PEER), None)


async def test_members_tell_each_other_how_slow_they_are(machines, first):
    second = machines.make("m2")
    await machines.start(second, join=first.address)
    await eventually(lambda: second.node.transport.timings_of(first.node.raft.id) is not None)
    first.node.timings.record_lag(2)
    await eventually(lambda: second.node.quorum.lag > 0)


async def test_a_caller_that_is_no_node_must_name_the_manager_that_leaves():
    with pytest.raises(InvalidArgument, match="the id of a manager is needed"):
        await MembershipServicer().Leave(RaftLeaveRequest(), None)


async def test_a_manager_that_names_no_host_joins_with_the_address_that_it_calls_from(machines, first):
    second = machines.make("m2")
    await machines.start(second, join=first.address)
    port = second.address.rpartition(":")[2]
    response = await second.node.transport.join(first.address, f":{port}", second.node.raft.id)
    assert {member.address for member in response.members} == {first.address, second.address}


async def test_a_snapshot_without_chunks_is_refused(stub):
    with pytest.raises(grpc.aio.AioRpcError, match="not complete"):
        await stub.SendSnapshot(iter(()))


async def test_a_new_peer_does_not_interrupt_the_streams_to_the_others(machines, first):
    second = machines.make("m2")
    await machines.start(second, join=first.address)
    transport = first.node.transport
    await eventually(lambda: transport.reachable(second.node.raft.id))
    transport.set_peers([second.node.member, Member(raft_id=PEER, address=free_address())])
    assert transport.reachable(second.node.raft.id)
