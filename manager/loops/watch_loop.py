"""Base class of the leader's loops that collect store events and then act on them in batches.

An event only marks objects for processing. Each iteration then reads the store's current state. Starting, taking over
from another leader and recovering from a closed watch are therefore the same: process everything again. Events that
arrive during an iteration are batched into the next.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import ClassVar

from flota.manager.clocks.clock import Clock
from flota.manager.clocks.time_slicing import go_through
from flota.manager.store import Event, Store, WatchClosed, Watcher

# Seconds before a transaction that Raft could not commit is proposed again.
RETRY_DELAY = 0.2
# The minimum wait in seconds. It prevents a busy loop when the event loop's clock differs from the wall clock.
_SHORTEST_WAIT = 0.001


class WatchLoop(ABC):
    """Base class of the leader's loops that are driven by store events."""

    # The loop's name in logs.
    name: ClassVar[str]
    # The kinds of objects that the loop watches.
    kinds: ClassVar[tuple[str, ...]]

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        # Set once the loop has read the store and is following its events.
        self._changes: Watcher | None = None

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed), self._store.watch(*self.kinds) as changes:
                await go_through(self._begin())
                await self._note_the_past(changes)
                self._changes = changes
                try:
                    await self._follow(changes)
                finally:
                    self._changes = None

    async def _note_the_past(self, changes: Watcher) -> None:
        """Note the events that arrived while the store was being read, one transaction at a time."""
        while len(past := changes.take()) > 1:
            for events in past:
                self._on_events(events())
                await asyncio.sleep(0)
        for events in past:
            self._on_events(events())

    def catch_up(self) -> bool:
        """Note all pending events on behalf of another loop. Returns False until this loop has read the store."""
        if self._changes is None:
            return False
        if events := self._changes.drain():
            self._on_events(events)
            self._changes.nudge()
        return True

    async def _follow(self, changes: Watcher) -> None:
        while True:
            self._on_events(changes.drain())
            if self._is_due():
                await asyncio.sleep(await self._reconcile())
                continue
            at = self._wake_at()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if at is None else max(at - self._clock.now(), _SHORTEST_WAIT)):
                    self._on_events(await changes.next())

    @abstractmethod
    def _begin(self) -> Iterator[None]:
        """Reset the loop's state and load it from the store, yielding after each step.

        Events that arrive meanwhile are passed to `_on_events` afterwards.
        """

    @abstractmethod
    def _on_events(self, events: Iterable[Event]) -> None:
        """Record which objects the events concern. Must be cheap."""

    @abstractmethod
    def _is_due(self) -> bool:
        """Whether any work is due now."""

    @abstractmethod
    async def _reconcile(self) -> float:
        """Do some or all of the pending work. Returns the seconds to wait before the next call."""

    def _wake_at(self) -> float | None:
        """When to check for work even without an event, in wall seconds; None means never."""
        return None
