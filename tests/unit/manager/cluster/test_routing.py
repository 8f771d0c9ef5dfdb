"""Forwarding of calls to the leader, over real TLS on loopback."""

import asyncio
import datetime
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast
from weakref import ref

import grpc.aio
import pytest

from flota.base.background import cancel
from flota.manager.ca import rotation
from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.cluster import routing
from flota.manager.cluster.routing import LeaderRouter
from flota.manager.raft.node import RaftNode
from flota.rpc.auth.callers import Trust, current_caller
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import local_channel
from flota.rpc.errors import TurnedAway
from flota.rpc.servers import local_server, node_server
from flota.v1 import control_pb2, control_pb2_grpc, tasks_pb2, tasks_pb2_grpc
from flota.v1.objects_pb2 import RootCa
from flota.v1.specs_pb2 import CaConfig
from flota.v1.types_pb2 import NodeRole
from tests.addresses import free_address


class Follower:
    """A fake Raft follower. Tests set its leader and how long ago it last heard from that leader."""

    def __init__(self, leader: str) -> None:
        self.leader = leader
        self.exclusion = ""
        self.elected = asyncio.Event()
        self.unreachable_for = self.allowance = 0.0
        self.quorum = self

    async def wait_for_leader(self) -> str:
        return self.leader

    async def leaders(self) -> AsyncIterator[str]:
        yield self.leader
        await self.elected.wait()
        yield "another:2377"
        await asyncio.Event().wait()

    async def watch_quorum(self) -> AsyncIterator[bool]:
        yield True
        await asyncio.Event().wait()

    def has_contact_with(self, address: str, within: float | None = None) -> bool:
        return self.unreachable_for < (0.8 if within is None else within)


class Control(control_pb2_grpc.ControlServicer):
    """A fake control API. GetCluster returns the caller's id. Watch sends one message per release of `happened`."""

    def __init__(self) -> None:
        self.happened = asyncio.Semaphore(0)

    async def GetCluster(self, request: Any, context: Any) -> control_pb2.GetClusterResponse:
        answer = control_pb2.GetClusterResponse()
        answer.cluster.id = current_caller().node_id
        return answer

    async def Watch(self, request: Any, context: Any) -> AsyncIterator[control_pb2.WatchMessage]:
        for _ in range(2):
            await self.happened.acquire()
            yield control_pb2.WatchMessage()


class ManagerPair:
    """A leader m1 with a server, and the identity files of a second manager m2."""

    def __init__(self, folder: Path) -> None:
        certificate, key = create_root()
        self.folder = folder
        self.root = RootCa(certificate=certificate, private_key=key)
        self.root.join_tokens.worker = self.root.join_tokens.manager = ""
        self.certify("m1")
        self.certify("m2")
        self.trust = Trust(certificate)
        self.control = Control()
        self.address = free_address()
        self.server = node_server(Identity(folder / "m1"), lambda: self.trust, self.address)
        self.serve(self.server)

    def serve(self, server: grpc.aio.Server) -> None:
        """Register the test servicers on a server."""
        control_pb2_grpc.add_ControlServicer_to_server(self.control, server)
        tasks_pb2_grpc.add_TasksServicer_to_server(tasks_pb2_grpc.TasksServicer(), server)

    def certify(self, name: str) -> None:
        """Issue a new certificate under the current signing root."""
        request, key = create_request()
        chain = Signer.of(self.root).sign(request, name, NodeRole.NODE_ROLE_MANAGER, "c1")
        Identity.store(self.folder / name, chain, key, self.root.certificate)

    def replace_root(self) -> None:
        """Perform a complete root rotation."""
        rotation.begin(self.root, CaConfig(), datetime.datetime.now(datetime.UTC))
        self.certify("m1")
        self.certify("m2")
        rotation.finish(self.root)
        self.trust = Trust(self.root.certificate)

    def router(self) -> LeaderRouter:
        router = LeaderRouter(Identity(self.folder / "m2"))
        router.use(cast(RaftNode, Follower(self.address)))
        return router


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[ManagerPair]:
    swarm = ManagerPair(tmp_path)
    await swarm.server.start()
    yield swarm
    await swarm.server.stop(0)


async def who_asks(router: LeaderRouter) -> str:
    """Call the leader through the router. Return the caller id that the leader saw."""
    channel = await router.leader_channel()
    assert channel is not None
    answer = await control_pb2_grpc.ControlStub(channel).GetCluster(control_pb2.GetClusterRequest(), timeout=60)
    return answer.cluster.id


async def test_the_router_uses_its_new_certificate_after_a_root_rotation(swarm: ManagerPair) -> None:
    router = swarm.router()
    assert await who_asks(router) == "m2"
    for _ in range(2):
        swarm.replace_root()
        assert await who_asks(router) == "m2"


async def test_a_connection_with_a_former_certificate_ends_after_its_last_call(swarm: ManagerPair, monkeypatch) -> None:
    monkeypatch.setattr(routing, "_UNUSED_TIMEOUT", 1)
    router = swarm.router()
    used = await router.leader_channel()
    watching = aiter(control_pb2_grpc.ControlStub(used).Watch(control_pb2.WatchRequest(), timeout=60))
    swarm.control.happened.release()
    await anext(watching)
    swarm.certify("m2")
    await who_asks(router)
    unused = await router.leader_channel()
    swarm.certify("m2")
    await who_asks(router)
    async with asyncio.timeout(30):
        await unused.wait_for_state_change(grpc.ChannelConnectivity.READY)
        assert used.get_state() == grpc.ChannelConnectivity.READY
        swarm.control.happened.release()
        assert len([message async for message in watching]) == 1
        await used.wait_for_state_change(grpc.ChannelConnectivity.READY)


async def test_a_stopping_manager_refuses_calls_instead_of_forwarding_them(swarm: ManagerPair) -> None:
    router = swarm.router()
    assert await who_asks(router) == "m2"
    router.stop_forwarding()
    with pytest.raises(TurnedAway, match="stopping"):
        await router.leader_channel()


async def test_the_connection_is_reused_while_the_certificate_is_unchanged(swarm: ManagerPair) -> None:
    router = swarm.router()
    assert await router.leader_channel() is await router.leader_channel()


async def test_a_running_stream_survives_a_certificate_change(swarm: ManagerPair) -> None:
    router = swarm.router()
    channel = await router.leader_channel()
    assert channel is not None
    former = ref(channel)
    watching = control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest(), timeout=60)
    swarm.control.happened.release()
    messages = aiter(watching)
    await anext(messages)
    swarm.replace_root()
    assert await who_asks(router) == "m2"
    swarm.control.happened.release()
    assert [message async for message in messages] == [control_pb2.WatchMessage()]

    # The old channel is freed once nothing refers to it.
    del watching, messages, channel
    assert former() is None


@pytest.mark.parametrize(("unreachable_for", "answered"), [(0.7, False), (0.1, True)])
async def test_calls_to_a_former_leader_continue_unless_it_was_unreachable(
    swarm: ManagerPair, unreachable_for: float, answered: bool
) -> None:
    router, member = LeaderRouter(Identity(swarm.folder / "m2")), Follower(swarm.address)
    router.use(cast(RaftNode, member))
    running = asyncio.create_task(router.run())
    channel = await router.leader_channel()
    assert channel is not None
    watching = aiter(control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest(), timeout=60))
    swarm.control.happened.release()
    await anext(watching)
    member.unreachable_for = unreachable_for
    member.elected.set()
    try:
        if answered:
            for _ in range(100):
                await asyncio.sleep(0)
            swarm.control.happened.release()
            await anext(watching)
        else:
            with pytest.raises((grpc.aio.AioRpcError, asyncio.CancelledError)):
                await anext(watching)
    finally:
        await cancel(running)


class Overtaken:
    """A router that completes a root rotation just before it returns its first channel, which is then outdated."""

    def __init__(self, swarm: ManagerPair) -> None:
        self._swarm = swarm
        self._router = swarm.router()
        self._is_first = True

    def check_ready(self) -> None:
        pass

    def commit_error(self) -> None:
        return None

    async def leader_channel(self) -> grpc.aio.Channel | None:
        channel = await self._router.leader_channel()
        if self._is_first and channel is not None:
            self._is_first = False
            await channel.channel_ready()
            self._swarm.replace_root()
        return channel


@asynccontextmanager
async def follower(swarm: ManagerPair, folder: Path) -> AsyncIterator[grpc.aio.Channel]:
    """Yield a channel to a manager that forwards calls to the leader."""
    server = local_server(folder / "socket", Overtaken(swarm))
    swarm.serve(server)
    await server.start()
    async with local_channel(f"unix://{folder}/socket") as channel:
        yield channel
    await server.stop(0)


async def test_a_server_stream_that_raced_with_a_root_rotation_is_retried(swarm: ManagerPair, tmp_path: Path) -> None:
    async with follower(swarm, tmp_path) as channel:
        swarm.control.happened.release()
        swarm.control.happened.release()
        watching = control_pb2_grpc.ControlStub(channel).Watch(control_pb2.WatchRequest(), timeout=60)
        assert len([message async for message in watching]) == 2


async def test_a_client_stream_that_raced_with_a_root_rotation_fails_as_unavailable(
    swarm: ManagerPair, tmp_path: Path
) -> None:
    async with follower(swarm, tmp_path) as channel:
        talking = tasks_pb2_grpc.TasksStub(channel).Exec(iter([tasks_pb2.ExecRequest()]), timeout=60)
        with pytest.raises(grpc.aio.AioRpcError, match=r"certificate was replaced .* try again") as caught:
            await anext(aiter(talking))
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
