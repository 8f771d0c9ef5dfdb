"""Tracks the clients attached to a one-off task. The first client starts its program; a task without clients stops."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Seconds without a client after which the task is stopped. A client reconnects after a failover within this time.
ABANDONED_AFTER = 60.0


class Clients:
    """Tracks a task's attached clients.

    Between `watch` and `close`, `abandoned` is called when no client has been attached for ABANDONED_AFTER.
    """

    def __init__(self, abandoned: Callable[[], None]) -> None:
        # Set when the first client attaches, which lets the program start.
        self.arrived = asyncio.Event()
        # Set when the task is reported as failed because its program survived SIGKILL.
        self.stuck = asyncio.Event()
        self._abandoned = abandoned
        self._count = 0
        self._is_watched = False
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Start the timeout for clients to attach."""
        if not self._is_watched:
            self._is_watched = True
            self._restart_timer()

    def close(self) -> None:
        """Cancel the timeout, because the task has ended or the worker stops."""
        self._is_watched = False
        self._restart_timer()

    @contextmanager
    def attached(self) -> Iterator[bool]:
        """Count one attached client during the block. Yields whether it is the first one."""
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
