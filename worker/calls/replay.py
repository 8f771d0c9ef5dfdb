"""Keeps the end of a stream, so that a client can continue it after a broken connection."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator

from flota.base.pipe import Pipe
from flota.rpc.errors import Unavailable

# Bytes. This should exceed what gRPC buffers between a node and a client.
REPLAY_LIMIT = 32 << 20
# The approximate memory use of a message apart from its content.
_OVERHEAD = 64


class Replay:
    """Buffers the messages of `source`, numbered from 0. Reads on demand, so the writer blocks without a client."""

    def __init__(self, source: Pipe[bytes], limit: int) -> None:
        self._source, self._limit = source, limit
        self._kept: deque[bytes] = deque()
        self._first = self._size = 0
        # The handler of a broken connection may still be reading when the client reconnects.
        self._reading = asyncio.Lock()

    def nearest(self, position: int) -> int:
        """The position closest to `position` from which the stream can be read."""
        return min(max(position, self._first), self._end)

    async def read(self, position: int) -> AsyncIterator[bytes]:
        """Yield messages from `position` on. Raises the source's error, or Unavailable if a message was evicted."""
        while position < self._end or await self._fetch(position):
            if position < self._first:
                raise Unavailable("another connection has read the task's output")
            yield self._kept[position - self._first]
            position += 1

    @property
    def _end(self) -> int:
        return self._first + len(self._kept)

    async def _fetch(self, position: int) -> bool:
        """Wait for the message at `position`. False if the stream ends before it."""
        async with self._reading:
            if position == self._end and (message := await self._source.get()) is not None:
                self._kept.append(message)
                self._size += len(message) + _OVERHEAD
                while self._size > self._limit and len(self._kept) > 1:
                    self._size -= len(self._kept.popleft()) + _OVERHEAD
                    self._first += 1
        return position < self._end
