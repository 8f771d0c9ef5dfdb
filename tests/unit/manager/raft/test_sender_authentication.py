"""A Raft message is accepted only from the member that it names as its sender."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import grpc
import grpc.aio
import pytest

from flota.rpc.channels import node_channel
from flota.specs.features import LEVEL
from flota.v1.raft_pb2 import Member, RaftBatch, RaftMessage, SnapshotChunk
from flota.v1.raft_pb2_grpc import RaftTransportStub
from flota.v1.types_pb2 import NodeRole
from tests.unit.manager.raft.machines import Machines

WORKER = NodeRole.NODE_ROLE_WORKER


async def test_a_manager_cannot_impersonate_another(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    first, second = await machines.up(2)
    stranger = machines.make("m3")
    try:
        message = RaftMessage(type=RaftMessage.TYPE_HEARTBEAT, to=first.node.raft.id, term=1000)
        setattr(message, "from", second.node.raft.id)
        introduced = RaftBatch(sender=Member(raft_id=77, node_id="m2", address=stranger.address), feature_level=LEVEL)
        async with node_channel(stranger.identity, first.address) as channel:
            stub = RaftTransportStub(channel)
            for call, said in (
                (stub.Stream(), RaftBatch(messages=[message])),
                (stub.Stream(), introduced),
                (stub.SendSnapshot(), SnapshotChunk(message=message)),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match="node m3 may not speak for m2"):
                    await _say(call, said)
        assert first.node.raft.term < 1000
    finally:
        await machines.down()


async def test_a_former_managers_messages_are_rejected_with_an_explanation(tmp_path: Path) -> None:
    """A removed manager must stop sending, because removed managers could otherwise form a second swarm."""
    machines = Machines(tmp_path)
    (first,) = await machines.up(1)
    former = machines.make("m2")
    first.trust = replace(first.trust, role_now=lambda node_id, *_: WORKER if node_id == "m2" else None)
    try:
        async with node_channel(former.identity, first.address) as channel:
            message = RaftMessage(type=RaftMessage.TYPE_HEARTBEAT, to=first.node.raft.id, term=1000)
            setattr(message, "from", 77)
            said = ""
            while not said:
                call = RaftTransportStub(channel).Stream()
                # gRPC drops a response that ends the stream while the client is still sending. Retry, as real members
                # do.
                with suppress(grpc.aio.AioRpcError):
                    await call.write(RaftBatch(messages=[message]))
                    said = (await call.read()).error
            assert said == "node m2 is none of the swarm's managers"
        assert first.node.raft.term < 1000
    finally:
        await machines.down()


async def _say(call: grpc.aio.StreamStreamCall | grpc.aio.StreamUnaryCall, said: object) -> None:
    await call.write(said)
    if isinstance(call, grpc.aio.StreamUnaryCall):
        await call
    else:
        await call.read()
