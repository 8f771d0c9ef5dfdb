"""A receiver that records the notifications sent to it."""

import asyncio
from contextlib import asynccontextmanager

from flota.manager.alerts.loop import Deliveries, Notifications
from flota.manager.clocks.clock import timestamp
from flota.manager.operations.swarm import notifiers
from flota.manager.problems.loop import Problems
from flota.v1.types_pb2 import NodeState
from tests.simulation.orchestration.scheduled import jobs

DOWN, READY = NodeState.NODE_STATE_DOWN, NodeState.NODE_STATE_READY


class Receiver:
    def __init__(self, world):
        self.world, self.messages, self.error, self.attempts = world, [], "", 0
        self.loop, self.times = None, []

    async def deliver(self, url, message):
        self.attempts += 1
        if "hangs" in url:
            await asyncio.sleep(60)
            return "no answer"
        if not self.error:
            self.messages.append(message)
            self.times.append(self.world.clock.now())
        return self.error

    def lead(self):
        """Simulate a failover by restarting the leader's loops."""
        if self.loop is not None:
            self.loop.cancel()
        self.loop = self.world._group.create_task(self._run())

    async def _run(self):
        store, clock = self.world.store, self.world.clock
        problems = self.problems = Problems(store, clock)
        loops = problems, Notifications(store, clock, problems), Deliveries(store, clock, self.deliver)
        await asyncio.gather(*(loop.run() for loop in loops))

    def take(self):
        """Return the first line of each notice since the last call."""
        lines = [line for message in self.messages for line in message.body.splitlines()]
        self.messages.clear()
        return [line for line in lines if not line.startswith(" ")]


@asynccontextmanager
async def notified(*topics, nodes=2, seed=1, url="json://receiver"):
    async with jobs(nodes, seed) as world:
        receiver = Receiver(world)
        receiver.lead()
        await world.do(notifiers.create_notifier, "n1", "", url, topics)
        try:
            yield world, receiver
        finally:
            receiver.loop.cancel()


async def set_state(world, state, node_id=None):
    def change(node):
        node.status.state = state
        node.status.silent_since.CopyFrom(timestamp(world.clock.now()))

    await world.change_node(node_id or next(iter(world.agents)), change)
