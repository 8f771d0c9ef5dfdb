"""Base class of the leader's controllers that work on independent keys, such as stacks, volumes or notifiers.

A subclass maps store events to keys and reconciles one key at a time against the current store. This class owns the
tasks, the concurrency limit, the timers and the retries:

* A key is never reconciled twice at the same time. An event during a reconciliation causes another one afterwards.
* A key that fails is retried with backoff. Events do not shorten that delay, and other keys are not delayed.
* All state is dropped when `run` ends, so a new leader starts from the store alone.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import ClassVar

import structlog

from flota.base.backoff import doubled
from flota.base.fairness import FairLimiter
from flota.manager.clocks.clock import Clock
from flota.manager.clocks.time_slicing import go_through
from flota.manager.loops.loop_health import LoopHealth
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.store import Event, Store, StoreError, WatchClosed
from flota.rpc.errors import FlotaError

_log = structlog.get_logger("leader")
# Minimum delay in seconds. Subclasses compute delays from the wall clock, which may not advance in a shorter one.
_MIN_DELAY = 0.001


@dataclass
class _State:
    """A key that is scheduled or running. Times are the event loop's."""

    due: float = math.inf
    not_before: float = -math.inf
    timer: asyncio.TimerHandle | None = None
    task: asyncio.Task[None] | None = None
    failures: int = 0
    last_error: str = ""
    # The name under which the key's errors were reported. The object may be removed or renamed before the key recovers.
    subject: str = ""


class KeyedController[K: Hashable](ABC):
    """A loop of the leader that runs one task for each key that has work."""

    name: ClassVar[str]
    # The kinds of objects whose events `_keys_of` receives.
    kinds: ClassVar[tuple[str, ...]]
    # Keys that may be reconciled at the same time; None means no limit.
    max_concurrency: ClassVar[int | None] = None
    # Seconds between an event and the reconciliation, so that a burst of events causes only one.
    batch_delay: ClassVar[float] = 0.0
    # The initial and the maximum retry delay of a failed key, in seconds.
    retry_delays: ClassVar[tuple[float, float]] = RETRY_DELAY, 30.0

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store, self._clock = store, clock
        # Set by the supervisor. If it is None, as in simulations, an unexpected exception ends `run`.
        self.health: LoopHealth | None = None
        self._states: dict[K, _State] = {}
        self._ready: asyncio.Queue[K] | None = None
        self._limiter = None if self.max_concurrency is None else FairLimiter(self.max_concurrency)

    @abstractmethod
    def _all_keys(self) -> Iterable[K]:
        """The keys to reconcile at the start, and after events may have been missed."""

    @abstractmethod
    def _keys_of(self, event: Event) -> Iterable[K]:
        """The keys that an event concerns. Must be cheap."""

    @abstractmethod
    async def _reconcile(self, key: K) -> float | None:
        """Do what the store requires for `key`. Returns the seconds until the next call, or None to wait for an event.

        StoreError and FlotaError are expected and retried. Any other exception is also reported as a defect.
        """

    def _describe(self, key: K) -> str:
        """The key's name in logs and problems. It must contain no secret."""
        return str(key)

    def _owner_of(self, key: K) -> str:
        """Return the stack that a key belongs to. At `max_concurrency`, stacks are served round-robin."""
        return ""

    async def run(self) -> None:
        """Runs until cancelled."""
        ready = self._ready = asyncio.Queue[K]()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch(), name=f"{self.name}: store")
                while True:
                    self._start(await ready.get(), group)
                    # Start one key in each iteration of the event loop, so that thousands do not delay heartbeats.
                    await asyncio.sleep(0)
        finally:
            self._ready = None
            for state in self._states.values():
                if state.timer is not None:
                    state.timer.cancel()
                self._recovered(state)
            self._states = {}

    def enqueue(self, key: K, delay: float = 0.0) -> None:
        """Reconcile `key` after `delay` seconds, or earlier if it is already due earlier. Ignored unless running."""
        if self._ready is None:
            return
        state = self._states.setdefault(key, _State())
        due = max(asyncio.get_running_loop().time() + delay, state.not_before)
        if due < state.due:
            state.due = due
            if state.task is None:
                self._schedule(key, state)

    def interrupt(self, key: K) -> None:
        """Cancel the running reconciliation of `key`, if there is one."""
        state = self._states.get(key)
        if state is not None and state.task is not None:
            state.task.cancel()

    async def _watch(self) -> None:
        while True:
            with suppress(WatchClosed), self._store.watch(*self.kinds) as changes:
                await go_through(map(self.enqueue, self._all_keys()))
                async for events in changes:
                    for event in events:
                        for key in self._keys_of(event):
                            self.enqueue(key, self.batch_delay)

    def _schedule(self, key: K, state: _State) -> None:
        assert self._ready is not None
        loop = asyncio.get_running_loop()
        if state.timer is not None:
            state.timer.cancel()
        if state.due <= loop.time():
            self._ready.put_nowait(key)
        else:
            state.timer = loop.call_at(state.due, self._ready.put_nowait, key)

    def _start(self, key: K, group: asyncio.TaskGroup) -> None:
        state = self._states.get(key)
        if state is None or state.task is not None:
            return
        if state.timer is not None:
            state.timer.cancel()
        state.due = math.inf
        state.task = group.create_task(self._attempt(key, state), name=f"{self.name}: {self._describe(key)}")
        # Use a callback instead of `finally`, which does not run if the task is cancelled before it starts.
        state.task.add_done_callback(lambda _: self._finished(key, state))

    async def _attempt(self, key: K, state: _State) -> None:
        try:
            async with nullcontext() if self._limiter is None else self._limiter.slot(self._owner_of(key)):
                delay = await self._reconcile(key)
        except (StoreError, FlotaError) as error:
            if str(error) != state.last_error:
                _log.info("retrying", loop=self.name, subject=self._describe(key), reason=str(error))
            self._retry(state, error)
        except asyncio.CancelledError as error:
            if state.task is None or state.task.cancelling():
                raise
            # Only an awaited call was cancelled, not this task. Without a retry, a polling key would stop permanently.
            _log.info("retrying", loop=self.name, subject=self._describe(key), reason="a call was cancelled")
            self._retry(state, error)
        except Exception as error:
            if self.health is None:
                raise
            state.subject = state.subject or self._describe(key)
            self.health.failed(self.name, state.subject, error)
            self._retry(state, error)
        else:
            self._recovered(state)
            if delay is not None:
                self.enqueue(key, max(delay, _MIN_DELAY) if delay else 0.0)

    def _retry(self, state: _State, error: BaseException) -> None:
        state.due = state.not_before = asyncio.get_running_loop().time() + doubled(*self.retry_delays, state.failures)
        state.failures, state.last_error = state.failures + 1, str(error)

    def _recovered(self, state: _State) -> None:
        if state.subject and self.health is not None:
            self.health.recovered(self.name, state.subject)
        state.failures, state.last_error, state.subject = 0, "", ""

    def _finished(self, key: K, state: _State) -> None:
        state.task = None
        if self._states.get(key) is not state:
            return
        if state.due < math.inf:
            self._schedule(key, state)
        else:
            self._recovered(state)
            del self._states[key]
