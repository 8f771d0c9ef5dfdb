"""The manager's conditions reach the worker without calls in between."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

from flota.base.background import cancel
from flota.manager.cluster import autolock
from flota.node.conditions import forward_conditions
from flota.rpc.channels import local_channel
from flota.rpc.servers import local_server
from flota.v1.local_pb2 import SetDaemonConditionsResponse
from flota.v1.local_pb2_grpc import AgentServicer, add_AgentServicer_to_server, add_ManagerHereServicer_to_server
from flota.v1.objects_pb2 import NodeCondition


async def test_a_condition_of_the_manager_is_passed_on_and_so_is_its_end(tmp_path, monkeypatch):
    failing, received = NodeCondition(code="component-failing", subject="a loop"), asyncio.Queue()
    listed = [failing]
    monkeypatch.setattr(autolock, "conditions", SimpleNamespace(listed=lambda: listed, POLL_INTERVAL=0.01))

    class Agent(AgentServicer):
        async def SetDaemonConditions(self, request, context):
            received.put_nowait(failing in request.conditions)
            return SetDaemonConditionsResponse()

    server = local_server(tmp_path / "s")
    add_AgentServicer_to_server(Agent(), server)
    add_ManagerHereServicer_to_server(autolock.ManagerHere(), server)
    await server.start()
    async with local_channel(f"unix://{tmp_path}/s") as channel, asyncio.timeout(60):
        child = SimpleNamespace(wanted=True, until_ready=AsyncMock(return_value=channel))
        forwarding = asyncio.create_task(forward_conditions(child, child))
        try:
            while not await received.get():
                pass
            listed.clear()
            assert not await received.get()
        finally:
            await cancel(forwarding)
            await server.stop(0)
