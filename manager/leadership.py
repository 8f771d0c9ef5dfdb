"""Runs the leader's loops while this manager leads, and only then.

When a loop fails with a defect, all loops are stopped, and begin again from the store after a pause, as a new leader's
would. A manager whose loops keep failing transfers leadership: another one may do better.
"""

import asyncio
from collections.abc import Callable, Sequence

import structlog

from flota.base.background import TaskGroup, essential
from flota.manager.leader_loops import LeaderLoop
from flota.manager.raft.interface import RaftError
from flota.manager.raft.node import RaftNode

_log = structlog.get_logger("leader")
_FIRST_PAUSE = 0.5
_MAX_PAUSE = 10.0
# Failures in a row after which leadership is transferred.
_MAX_FAILURES = 3
# Seconds after which a run counts as healthy, and the failures before it are forgotten.
_SOUND = 60.0


class LeaderSupervisor:
    """See the module's docstring. `loops` makes the loops afresh."""

    def __init__(self, raft: RaftNode, loops: Callable[[], Sequence[LeaderLoop]]) -> None:
        self._raft = raft
        self._loops = loops

    async def run(self) -> None:
        """Until cancelled, or the Raft member stops."""
        term: asyncio.Task[None] | None = None
        try:
            async for leads in self._raft.leadership():
                await _end(term)
                term = essential(self._term(), "the leader's work") if leads else None
        finally:
            await _end(term)

    async def _term(self) -> None:
        _log.info("leading", term=self._raft.raft.term)
        failures, pause = 0, _FIRST_PAUSE
        while True:
            began = asyncio.get_running_loop().time()
            try:
                async with TaskGroup() as group:
                    for loop in self._loops():
                        group.create_task(loop.run(), name=loop.name)
            except ExceptionGroup as error:
                _log.exception("a loop of the leader failed", exc_info=error)
            if asyncio.get_running_loop().time() - began > _SOUND:
                failures, pause = 0, _FIRST_PAUSE
            failures += 1
            if failures % _MAX_FAILURES == 0:
                try:
                    await self._raft.transfer_leadership()
                except RaftError as error:
                    _log.info("leadership cannot be transferred", reason=str(error))
            await asyncio.sleep(pause)
            pause = min(pause * 2, _MAX_PAUSE)


async def _end(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
