"""Persists the log and the hard state before a member promises anything, and retries when the disk fails.

One thread writes all that promises rest on, in order. When a write fails, `trouble` says why, waiting callers get an
error, and the same write is retried until it succeeds: no message that rests on it is sent before.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from typing import Any, TypeVar

import structlog

from flota.base.threads import settle
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import Entry, HardState

_log = structlog.get_logger("raft")
T = TypeVar("T")
_Job = tuple[Callable[[], Any], "asyncio.Future[Any]", asyncio.AbstractEventLoop]
# Seconds between two attempts.
_PAUSE = 0.5


class LogWriter:
    """See the module's docstring. Its thread is to be shut down."""

    def __init__(
        self,
        storage: Storage,
        hard_state: HardState,
        metrics: RaftMetrics,
        changed: Callable[[], None],
        refused: Callable[[], None],
    ) -> None:
        """`hard_state` is on the disk. `changed` is called when `trouble` changes, `refused` when a write fails."""
        self._storage, self._persisted, self._metrics = storage, hard_state, metrics
        self._changed, self._refused = changed, refused
        self.thread = BlockingThread("raft-log")
        # Why the disk cannot be written; empty when it can.
        self.trouble = ""
        # Start of the write that the core waits for; None: there is none.
        self.busy_since: float | None = None

    def must_write(self, state: HardState) -> bool:
        """Whether `state` holds a promise (term or vote) that is not on the disk yet; a commit index alone is none."""
        return state.term != self._persisted.term or state.voted_for != self._persisted.voted_for

    async def persist(
        self, state: HardState, entries: list[Entry], restored: int, meanwhile: Callable[[], None]
    ) -> None:
        """`state` goes with every record, changed or not.

        Its commit index says which changes of the group are committed: a member with a change on its disk must know
        after a crash that the change before it was, or it stands for election with an outdated set of voters.
        """
        seconds = await self.retry_until_written(lambda: self._storage.persist(state, entries, restored), meanwhile)
        self._metrics.sync_seconds.observe(seconds)
        self._persisted = state

    async def retry_until_written(
        self, write: Callable[[], None], meanwhile: Callable[[], None] | None = None
    ) -> float:
        """Retry `write` until it succeeds; returns how long that try took. The first try calls `meanwhile`."""
        while True:
            start = self.busy_since = time.monotonic()
            try:
                written = self.thread.call(write)
                if meanwhile is not None:
                    meanwhile()
                    meanwhile = None
                await written
            except OSError as error:
                self.busy_since = None
                self.report_failure(error)
                self._refused()
                await asyncio.sleep(_PAUSE)
                continue
            self.busy_since = None
            if self.trouble:
                _log.info("the disk can be written again")
                self.trouble = ""
                self._changed()
            return time.monotonic() - start

    def report_failure(self, error: OSError) -> None:
        """Report a failed write."""
        self._metrics.sync_failures.inc()
        if not self.trouble:
            _log.error("the disk cannot be written: not taking part until it can", reason=str(error))
        self.trouble = str(error)
        self._changed()


class BlockingThread:
    """A thread for blocking calls, one after the other. It starts with the first call; `shutdown` ends it.

    Every commit crosses it twice on each manager, and an executor's futures, locks and work items cost more than the
    write of a small record itself.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread: Thread | None = None

    def call(self, what: "Callable[[], T]") -> "asyncio.Future[T]":
        """Have the thread call `what`, even if the caller stops waiting."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._jobs.put((what, future, loop))
        if self._thread is None:
            self._thread = Thread(target=self._work, name=self._name, daemon=True)
            self._thread.start()
        return future

    def shutdown(self) -> None:
        """Make the calls that are queued, then end the thread. Blocks until then."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            what, future, loop = job
            result, error = None, None
            try:
                result = what()
            except BaseException as raised:  # noqa: BLE001 - it is the caller's
                error = raised
            # The event loop is closed: no caller waits.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(settle, future, result, error)
            # Until the next job, keep nothing of this one alive.
            del job, what, future, result, error
