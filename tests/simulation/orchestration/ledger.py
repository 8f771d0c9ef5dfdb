"""Simulates Raft commits: they take time, and a commit that is reported as failed may still have been applied.

Transactions are applied in proposal order, even if the proposer has been cancelled. The invariants are checked after
each transaction.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from random import Random

from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import Unavailable

# Whether the caller is a leader loop. Only their commits fail, because other callers would simply retry.
BY_LEADER: ContextVar[bool] = ContextVar("by_leader", default=False)


class Ledger(LocalProposer):
    """`latency` is the range of commit times in seconds, or None. `fails` is the share of leader commits that fail."""

    def __init__(self, store: Store, rng: Random, after_each: Callable[[], None]) -> None:
        super().__init__(store)
        self._rng = rng
        self._after_each = after_each
        self._entries: asyncio.Queue[tuple[bytes, bool, asyncio.Future[object]]] = asyncio.Queue()
        self.latency: tuple[float, float] | None = None
        self.fails = 0.0

    async def propose(self, data: bytes) -> object:
        if self.latency is None:
            return await self._apply(data)
        answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._entries.put_nowait((data, BY_LEADER.get(), answer))
        return await answer

    def restore(self, snapshot: list[bytes], index: int) -> None:
        """Go back in time, as managers do that are all restored from snapshots."""
        self._store.restore(snapshot, index)
        self._index = index

    async def run(self) -> None:
        """Commit proposals until cancelled."""
        while True:
            data, by_leader, answer = await self._entries.get()
            await asyncio.sleep(self._rng.uniform(*self.latency or (0, 0)))
            refused = by_leader and self._rng.random() < self.fails
            # Half of the failed commits are dropped. The others are applied, and only their response is lost.
            outcome = None if refused and self._rng.random() < 0.5 else await self._apply(data)
            if answer.done():
                continue
            if refused:
                answer.set_exception(Unavailable("the simulation lost it"))
            else:
                answer.set_result(outcome)

    async def _apply(self, data: bytes) -> object:
        outcome = await super().propose(data)
        self._after_each()
        return outcome
