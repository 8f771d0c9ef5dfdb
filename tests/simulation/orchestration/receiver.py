"""A receiver that records the notifications sent to it."""

import asyncio

from flota.manager.controllers.notifications.loop import Notifications
from flota.manager.problems.loop import Problems


class Receiver:
    def __init__(self, world):
        self.world, self.messages, self.error, self.attempts = world, [], "", 0
        self.loop = None

    async def deliver(self, url, message):
        self.attempts += 1
        if "hangs" in url:
            await asyncio.sleep(60)
            return "no answer"
        if not self.error:
            self.messages.append(message)
        return self.error

    def lead(self):
        """Another leader takes over."""
        if self.loop is not None:
            self.loop.cancel()
        self.loop = self.world._group.create_task(self._run())

    async def _run(self):
        problems = Problems(self.world.store, self.world.clock)
        await asyncio.gather(problems.run(), Notifications(self.world.operations, problems, self.deliver).run())

    def take(self):
        lines = [line for message in self.messages for line in message.body.splitlines()]
        self.messages.clear()
        return lines
