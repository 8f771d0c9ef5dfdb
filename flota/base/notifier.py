"""Wakes the coroutines that wait for a change of state: asyncio.Condition for a single event loop, without its lock."""

import asyncio
from collections.abc import Callable


class Notifier:
    """Call `notify` after each change. State that a woken coroutine checks cannot change until its next await."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def notify(self) -> None:
        """Wake all current waiters."""
        event, self._next = self._next, asyncio.Event()
        event.set()

    async def wait(self) -> None:
        """Wait for the next change."""
        await self._next.wait()

    async def wait_for(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` is true. It is checked immediately and after each change."""
        while not condition():
            await self._next.wait()
