"""Entries that callers wait for, from their proposal until they are applied here, refused, or given up."""

import asyncio
import math
import time
from collections.abc import Iterator

from flota.manager.raft.interface import RaftError, left_in_log
from flota.manager.raft.metrics import RaftMetrics
from flota.v1.raft_pb2 import Entry


class Proposals:
    """See the module's docstring."""

    def __init__(self, ids: Iterator[int], metrics: RaftMetrics) -> None:
        self._ids, self._metrics = ids, metrics
        # By the entry's id: its caller's future, and since when the caller waits.
        self._waiting: dict[int, tuple[asyncio.Future[object], float]] = {}
        # Entries that the core has not been given yet.
        self._queue: list[Entry] = []

    def expect(self) -> "tuple[int, asyncio.Future[object]]":
        """An id for an entry that is about to be proposed, and the future of its result. Call `forget` in the end."""
        id = next(self._ids) & (2**64 - 1)
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._waiting[id] = (future, time.monotonic())
        return id, future

    def forget(self, id: int) -> None:
        """Its caller no longer waits."""
        self._waiting.pop(id, None)

    def add(self, entry: Entry) -> None:
        """Propose an entry with the next batch."""
        self._queue.append(entry)

    def take(self) -> list[Entry]:
        """The next batch, without entries whose callers got an error: those must not be committed."""
        entries, self._queue = [entry for entry in self._queue if self._future_of(entry) is not None], []
        return entries

    def _future_of(self, entry: Entry) -> "asyncio.Future[object] | None":
        future, _ = self._waiting.get(entry.proposal_id, (None, 0.0))
        return future if future is not None and not future.done() else None

    def refuse(self, entries: list[Entry], error: Exception) -> None:
        """The core did not take a batch."""
        for entry in entries:
            if (future := self._future_of(entry)) is not None:
                future.set_exception(error)

    def applied(self, entry: Entry, result: object) -> None:
        """An entry, ours or another member's, was applied."""
        future, since = self._waiting.get(entry.proposal_id, (None, 0.0))
        if future is not None and not future.done():
            future.set_result(result)
            self._metrics.commit_seconds.observe(time.monotonic() - since)

    @property
    def pending(self) -> "list[asyncio.Future[object]]":
        """The futures that callers wait for."""
        return [future for future, _ in self._waiting.values()]

    @property
    def oldest(self) -> float | None:
        """Since when (time.monotonic) the first caller has been waiting; None: there is none."""
        return next((since for _, since in self._waiting.values()), None)

    def fail(self, error: RaftError, since: float = math.inf) -> None:
        """Fail what was proposed by `since`. Entries that the core has are in the log, and may be committed later."""
        queued = {entry.proposal_id for entry in self._queue}
        for id, (future, proposed) in self._waiting.items():
            if proposed <= since and not future.done():
                future.set_exception(error if id in queued else left_in_log(error))
