"""Wakes the coroutines that wait for a change of state: asyncio.Condition for a single event loop, without its lock."""

import asyncio
from collections.abc import Callable


class Notifier:
    """`notify` after each change. Whatever a waiting coroutine checks stays so until its next await."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def notify(self) -> None:
        """Wake all that wait now."""
        event, self._next = self._next, asyncio.Event()
        event.set()

    async def wait(self) -> None:
        """Until the next change."""
        await self._next.wait()

    async def wait_for(self, condition: Callable[[], object]) -> None:
        """Until a condition holds, which is checked now and after each change."""
        while not condition():
            await self._next.wait()
