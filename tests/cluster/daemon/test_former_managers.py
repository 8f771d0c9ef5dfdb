"""Every manager refuses a demoted or removed manager, even on streams that are already open."""

import shutil
from contextlib import AsyncExitStack

import grpc
import grpc.aio

from flota.rpc.auth.identity import Identity
from flota.rpc.channels import node_channel
from flota.v1.control_pb2 import GetClusterRequest, RemoveNodeRequest, WatchRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.dispatcher_pb2 import SessionRequest
from flota.v1.dispatcher_pb2_grpc import DispatcherStub
from tests.cluster.daemon.daemons import WORKER, Daemon, eventually, is_ready, is_voter, refusal

DENIED = grpc.StatusCode.PERMISSION_DENIED


async def test_a_former_managers_certificate_is_refused_by_every_manager(daemons: list[Daemon]) -> None:
    first, second, third = daemons
    begun = await first.init()
    joined = await second.join(begun.tokens.manager, begun.address)
    await third.join(begun.tokens.manager, begun.address)
    await eventually(lambda: all_voters(third))
    # Keep a copy of the manager's certificate and key.
    kept = shutil.copytree(second.run / "identity", second.directory / "kept")
    async with AsyncExitStack() as stack:
        channels = [
            await stack.enter_async_context(node_channel(Identity(kept), one.address)) for one in (first, third)
        ]
        watches = [ControlStub(channel).Watch(WatchRequest(include_existing=True)) for channel in channels]
        for watch in watches:
            await watch.read()
        await first.set_role(joined.node_id, WORKER)
        for watch in watches:
            assert (await refusal(to_the_end(watch)))[0] == DENIED
        for channel in channels:
            assert (await refusal(ControlStub(channel).GetCluster(GetClusterRequest())))[0] == DENIED
        await eventually(lambda: worker_at(first, joined.node_id))

        # The certificate remains valid for worker calls until the node is removed.
        await second.stop()
        async with first.channel() as local:
            await ControlStub(local).RemoveNode(RemoveNodeRequest(node_id=joined.node_id, force=True), timeout=30)
        for channel in channels:
            refused = eventually(lambda channel=channel: is_denied(channel))
            assert await refused == f"node {joined.node_id} was removed from this cluster"


async def to_the_end(call: grpc.aio.UnaryStreamCall) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


async def is_denied(channel: grpc.aio.Channel) -> str:
    code, details = await refusal(to_the_end(DispatcherStub(channel).Session(SessionRequest())))
    return details if code == DENIED else ""


async def all_voters(daemon: Daemon) -> bool:
    return all(map(is_voter, (await daemon.nodes()).values()))


async def worker_at(daemon: Daemon, node_id: str) -> bool:
    node = (await daemon.nodes())[node_id]
    return node.role == WORKER and is_ready(node)
