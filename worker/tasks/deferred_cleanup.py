"""Defers deleting the files of ended tasks while other tasks of the node are still stopping.

Replacement tasks wait for a task's address and slot, so stopping has priority. Nothing waits for the files.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from flota.base.background import wait_at_most

# Most seconds by which the deletion of a task's files is deferred.
LONGEST = 1.0


class Endings:
    """Counts the tasks of a node that are stopping."""

    def __init__(self) -> None:
        self._count = 0
        self._none = asyncio.Event()
        self._none.set()

    @contextmanager
    def one(self) -> Iterator[None]:
        """Count a task as stopping during the block."""
        self._count += 1
        self._none.clear()
        try:
            yield
        finally:
            self._count -= 1
            if not self._count:
                self._none.set()

    async def over(self) -> None:
        """Wait until no task is stopping, for at most LONGEST."""
        if not self._count:
            return
        await wait_at_most(LONGEST, self._none.wait())
