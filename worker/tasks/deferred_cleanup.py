"""Tasks of a node that end at the same time: the files of those that have ended are deleted after that.

Others wait until a task has ended (its address and its slot are given to another one), but nobody for its files.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

# Seconds for which a task's files stay at most because others are ending.
LONGEST = 1.0


class Endings:
    """One for all tasks of a node."""

    def __init__(self) -> None:
        self._count = 0
        self._none = asyncio.Event()
        self._none.set()

    @contextmanager
    def one(self) -> Iterator[None]:
        """A task is ending while the block lasts."""
        self._count += 1
        self._none.clear()
        try:
            yield
        finally:
            self._count -= 1
            if not self._count:
                self._none.set()

    async def over(self) -> None:
        """Returns when no task is ending, or after LONGEST."""
        if not self._count:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(LONGEST):
                await self._none.wait()
