"""A rate limit for the event loop: a few streams may run in each iteration, and the others queue.

A change that concerns five hundred workers makes five hundred streams ready at once. Each needs little time, but
together they would block the loop, which also sends Raft's heartbeats, for a tenth of a second.
"""

import asyncio
from collections import deque


class LoopShare:
    """The limiter that all streams of a process share."""

    def __init__(self, turns: int = 16) -> None:
        self._turns = turns
        self._left = turns
        self._line: deque[asyncio.Future[None]] = deque()
        self._loop = asyncio.get_running_loop()

    async def turn(self) -> None:
        """Wait for the caller's turn, which comes at once or a few event loop iterations later."""
        if self._left == self._turns:
            self._loop.call_soon(self._next_round)
        if self._left > 0:
            self._left -= 1
            return
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._line.append(waiter)
        await waiter

    def _next_round(self) -> None:
        self._left = self._turns
        while self._line and self._left > 0:
            waiter = self._line.popleft()
            if not waiter.done():
                waiter.set_result(None)
                self._left -= 1
        if self._left < self._turns:
            self._loop.call_soon(self._next_round)
