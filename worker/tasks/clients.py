"""The clients that are attached to a one-off task: the first one starts its program, and without any it is ended."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Seconds without a client after which the task is ended. A client outlasts a change of leader within that time.
ABANDONED_AFTER = 60.0


class Clients:
    """Between `watch` and `close`, `abandoned` is called when no client has been attached for ABANDONED_AFTER."""

    def __init__(self, abandoned: Callable[[], None]) -> None:
        # Set once the program need not wait any longer.
        self.arrived = asyncio.Event()
        # Set when the task has failed although its program has not ended.
        self.stuck = asyncio.Event()
        self._abandoned = abandoned
        self._count = 0
        self._is_watched = False
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Clients can attach from now on."""
        if not self._is_watched:
            self._is_watched = True
            self._restart_timer()

    def close(self) -> None:
        """The task has ended, or the worker stops."""
        self._is_watched = False
        self._restart_timer()

    @contextmanager
    def attached(self) -> Iterator[bool]:
        """One client, for the length of the block. Gives whether the program has waited for it."""
        is_first = not self.arrived.is_set()
        self.arrived.set()
        self._count += 1
        self._restart_timer()
        try:
            yield is_first
        finally:
            self._count -= 1
            self._restart_timer()

    def _restart_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        is_alone = self._is_watched and not self._count
        self._timer = asyncio.get_running_loop().call_later(ABANDONED_AFTER, self._abandoned) if is_alone else None
