"""Power loss in a large cluster with infrequent heartbeats: the node's connection stays open but idle."""

import asyncio
from pathlib import Path

import grpc.aio
import pytest

from flota.base.traffic.idle_times import IdleTimes
from flota.manager.dispatcher.liveness import node_timers, presence
from flota.manager.dispatcher.liveness.unreachable_nodes import UnreachableNodes
from flota.rpc.channels import node_channel
from flota.rpc.errors import PermissionDenied
from flota.v1.dispatcher_pb2 import TellSilentNodesRequest
from tests.unit.manager.dispatcher.swarm import DOWN, MANAGER, READY, DispatcherSwarm
from tests.unit.manager.dispatcher.wire import Wire


async def test_a_dead_connection_is_detected_long_before_the_heartbeat_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Heartbeats are minutes apart, as in a very large cluster.
    monkeypatch.setattr(presence, "SPACING", 300)
    async with DispatcherSwarm(tmp_path, period=1).serving() as swarm:
        await swarm.node("w1")
        other = await (await swarm.node("w2")).connect()
        wire = Wire(swarm.address)
        async with wire.up() as address:
            await swarm.agent("w1", address).connect()
            assert await other.heartbeat() > 100
            wire.cut()
            await swarm.until(lambda: swarm.state("w1") == DOWN)
            assert swarm.store.nodes.get("w1").status.message == "its heartbeats failed to come"
            # w2 sends no heartbeats either, but its connection answers gRPC's pings.
            assert swarm.state("w2") == READY


async def test_a_follower_reports_its_unreachable_workers_to_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(presence, "SPACING", 300)
    for module in (presence, node_timers):
        monkeypatch.setattr(module, "MAX_TRANSIT_TIME", 60)
    monkeypatch.setattr(IdleTimes, "seconds", lambda self, peer: 5.0 if peer == "ipv4:10.0.0.1:1" else 0.1)
    async with DispatcherSwarm(tmp_path, period=1).serving() as swarm:
        for name in ("w1", "w2"):
            await (await swarm.node(name)).connect()
        async with node_channel(swarm.identity("m2", MANAGER), swarm.address) as to_leader:

            async def leader() -> grpc.aio.Channel:
                return to_leader

            follower = UnreachableNodes(leader, lambda node_id, seconds: pytest.fail("it does not lead"))
            follower._awake -= 60
            telling = asyncio.create_task(follower.run())
            follower.poll("w1", "ipv4:10.0.0.1:1")
            follower.poll("w2", "ipv4:10.0.0.2:1")
            await swarm.until(lambda: swarm.state("w1") == DOWN)
            assert swarm.state("w2") == READY
            telling.cancel()
        # Only managers may report unreachable nodes.
        worker = swarm.agent("w2")
        with pytest.raises(PermissionDenied, match="a worker may not call"):
            await worker.call(worker.stub.TellSilentNodes(TellSilentNodesRequest(), wait_for_ready=True))
