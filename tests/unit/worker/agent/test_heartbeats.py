"""When a worker sends its heartbeats, on virtual time."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flota.base.background import cancel
from flota.v1.dispatcher_pb2 import HeartbeatResponse
from flota.v1.objects_pb2 import NodeDescription
from flota.worker.agent.contact import Contact
from flota.worker.agent.description import Description
from flota.worker.agent.session import Session
from tests.simulation.virtual_time import run


@pytest.mark.parametrize(
    ("changes_at", "heartbeats_at"),
    [([], [0, 0.9, 1.8]), ([0.5], [0, 0.5, 1.4]), ([0.01, 0.02, 0.03], [0, 0.1, 1.0, 1.9])],
)
def test_a_change_is_sent_early_but_a_burst_of_changes_only_once(changes_at, heartbeats_at):
    async def story():
        loop, sent, machine = asyncio.get_running_loop(), [], {"hostname": "first"}
        began = loop.time()
        description = Description(lambda: NodeDescription(**machine))

        async def heartbeat(request, limit):
            sent.append(loop.time() - began)
            return HeartbeatResponse(period={"seconds": 1})

        def rename(at):
            machine["hostname"] = f"renamed-{at}"
            description.refresh()

        for at in changes_at:
            loop.call_later(at, rename, at)
        session = Session(Mock(), Mock(), Mock(), description, Contact())
        session._reports = SimpleNamespace(heartbeat=heartbeat)
        beating = asyncio.create_task(session._heartbeat(description.current))
        await asyncio.sleep(2)
        await cancel(beating)
        assert sent == pytest.approx(heartbeats_at, abs=0.001)

    run(story())
