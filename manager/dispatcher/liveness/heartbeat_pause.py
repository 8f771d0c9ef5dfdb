"""The pause in the heartbeats of a swarm's only node. No other node could take its tasks, so it has no deadline then.

The worker ends the pause when its description or its images change, and after MAX_HEARTBEAT_PAUSE. The leader ends it
when a second node joins, when the session changes, when somebody reads the node's usage, and when the worker is late.
The next heartbeat may begin a new one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from flota.base.deadlines import MAX_HEARTBEAT_PAUSE
from flota.base.notifier import Notifier

# The seconds for which readers wait for the heartbeat that was asked for.
_ANSWER_TIMEOUT = 0.5


class HeartbeatPause:
    """The state of the pause, for one term."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        # While a session moves to a new connection, both connections send heartbeats.
        self._asks: set[Callable[[], None]] = set()
        self._began_at = self._answer_by = 0.0
        self._changes = Notifier()

    @property
    def is_on(self) -> bool:
        """Whether the worker has been told to send no regular heartbeats."""
        return bool(self._asks)

    @property
    def age(self) -> float:
        """The seconds since the heartbeat that began the pause; 0 without a pause."""
        return self._time() - self._began_at if self.is_on else 0.0

    def begin(self, ask: Callable[[], None]) -> None:
        """Begin a pause after a heartbeat. `ask` asks the worker for the next one."""
        self._asks.add(ask)
        self._began_at = self._time()
        self._changes.notify()

    def end(self) -> None:
        """End the pause, and ask the worker for a heartbeat."""
        while self._asks:
            self._asks.pop()()
        self._answer_by = self._time() + _ANSWER_TIMEOUT
        self._changes.notify()

    async def until_ended(self) -> None:
        """Wait until there is no pause. Raises TimeoutError if the worker lets a pause last too long."""
        while self.is_on:
            async with asyncio.timeout_at(self._began_at + MAX_HEARTBEAT_PAUSE + _ANSWER_TIMEOUT):
                await self._changes.wait()

    async def until_answered(self) -> None:
        """If a pause has just ended, wait briefly for the heartbeat that begins the next one."""
        if self._time() < self._answer_by:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._answer_by):
                    await self._changes.wait_for(lambda: self.is_on)
