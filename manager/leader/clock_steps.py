"""Shields the leader's loops from steps of the wall clock.

The loops read a SteadyClock, so they only measure elapsed time. When the wall clock steps, the loops are stopped, the
SteadyClock adopts the new time, and the loops restart from the store as under a new leader.

Stored timestamps may then come from a clock that differed from this one. Future timestamps are clamped
(stored_times.py). Timestamps that are too old cannot be recognized, so waits that must not expire early restart at
`Store.waits_restart_at`.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

import structlog

from flota.manager.clocks.clock import SteadyClock
from flota.manager.leader import stored_times
from flota.manager.raft.interface import RaftError
from flota.manager.store import Store, StoreError, WatchClosed
from flota.rpc.errors import FlotaError

_log = structlog.get_logger("clock")
# The least seconds between two checks, and between two attempts to clamp the stored times.
_INTERVAL = 1.0
# A new transaction whose timestamp is more than this many seconds from local time indicates that the clocks differ. The
# value allows for normal clock skew, commit latency and one interval.
_MAX_LAG = 5.0


class ClockSteps:
    """Detects wall clock steps on one manager. `run` must run for the life of the process."""

    def __init__(self, store: Store, clock: SteadyClock) -> None:
        self._store, self._clock = store, clock
        self._checked_index = 0
        # Set to stop the leader's loops; None while this manager does not lead.
        self._stepped: asyncio.Event | None = None
        self._is_due = asyncio.Event()

    def check_soon(self) -> None:
        """Call this when the machine's clock was set."""
        self._is_due.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        self._clock.on_step = partial(asyncio.get_running_loop().call_soon_threadsafe, self.check_soon)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch_store())
                while True:
                    self._is_due.clear()
                    if self._stepped is None:
                        self._follow()
                    elif self._clock.step():
                        self._stepped.set()
                    await asyncio.sleep(_INTERVAL)
                    await self._is_due.wait()
        finally:
            self._clock.on_step = lambda: None

    async def _watch_store(self) -> None:
        """Check after each transaction, whose timestamp shows the leader's clock."""
        while True:
            with suppress(WatchClosed), self._store.watch() as changes:
                while True:
                    changes.take()
                    self.check_soon()
                    await changes.next()

    async def lead(self, loops: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `loops` until cancelled, and restart it after each clock step."""
        self._stepped = stepped = asyncio.Event()
        try:
            while True:
                stepped.clear()
                reached = self._clock.now()
                self._follow()
                await self._clamp(reached)
                async with asyncio.TaskGroup() as group:
                    running = group.create_task(loops())
                    await stepped.wait()
                    running.cancel()
                self._checked_index = self._store.index
        finally:
            self._stepped, self._checked_index = None, self._store.index

    def _follow(self) -> None:
        store = self._store
        if step := self._clock.step():
            _log.warning("the clock has stepped", seconds=round(step))
            self._clock.follow()
        is_new, self._checked_index = store.index != self._checked_index, store.index
        # A replayed log also looks like a clock difference. In both cases the real elapsed time is unknown.
        if step or (is_new and abs(self._clock.now() - store.proposed_at) > _MAX_LAG):
            store.waits_restart_at = self._clock.now()

    async def _clamp(self, reached: float) -> None:
        while True:
            try:
                if count := await stored_times.clamp(self._store, self._clock.now(), reached):
                    _log.warning("clamped stored times that were in the future", objects=count)
                return
            except (StoreError, RaftError, FlotaError) as error:
                _log.warning("cannot clamp stored times, retrying", reason=str(error))
            await asyncio.sleep(_INTERVAL)
