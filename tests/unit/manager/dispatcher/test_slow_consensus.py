"""A node is not marked DOWN while its request for a session waits for consensus. On virtual time."""

import asyncio
from contextlib import aclosing, suppress
from random import Random

import pytest

from flota.manager.dispatcher import Dispatcher
from flota.manager.store import LocalProposer, Store
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import Unavailable
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import HeartbeatRequest, SessionRequest
from flota.v1.objects_pb2 import Node
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.dispatcher.swarm import DOWN


class SlowProposer(LocalProposer):
    """A proposer whose reads take `read` seconds and commits `commit` seconds. The next `failing_reads` reads fail."""

    read = commit = 0.0
    failing_reads = 0

    async def propose(self, data):
        await asyncio.sleep(self.commit)
        return await super().propose(data)

    async def read_barrier(self):
        await asyncio.sleep(self.read)
        if self.failing_reads:
            self.failing_reads -= 1
            raise Unavailable("the managers did not agree")


@pytest.mark.parametrize(("read", "failing_reads", "commit"), [(2.9, 0, 0), (3, 4, 0), (0, 0, 4)])
def test_a_node_that_waits_for_its_session_is_down_only_when_its_heartbeats_end(
    monkeypatch, read, failing_reads, commit
):
    monkeypatch.setattr("flota.manager.dispatcher.dispatcher.current_caller", lambda: Caller(Kind.CALLER_WORKER, "w1"))

    async def story():
        store = Store()
        proposer = SlowProposer(store)
        await store.update(lambda tx: tx.create(Node(id="w1")))
        dispatcher = Dispatcher(store, VirtualClock(), Random(1), list, bytes)
        leading = asyncio.create_task(dispatcher.run())
        await asyncio.sleep(0)
        async with aclosing(dispatcher.Session(SessionRequest(), None)) as messages:
            session_id = (await anext(messages)).session_id
        await asyncio.sleep(1)

        proposer.read, proposer.failing_reads, proposer.commit = read, failing_reads, commit
        while True:
            with suppress(Unavailable):
                messages = dispatcher.Session(SessionRequest(session_id=session_id), None)
                # A node that was DOWN would get a new session.
                assert (await anext(messages)).session_id == session_id
                break
            await asyncio.sleep(1)
        await dispatcher.Heartbeat(HeartbeatRequest(session_id=session_id), None)

        proposer.read = proposer.commit = 0
        await asyncio.sleep(5)
        assert store.nodes.get("w1").status.state == DOWN
        await messages.aclose()
        leading.cancel()
        await asyncio.wait([leading])

    run(story())
