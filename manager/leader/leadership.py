"""Runs the leader's loops while this manager leads, and restarts those that fail.

The migrations finish first. Each group of loops (leader_loops.py) is then restarted independently, with backoff, and
starts again from the store.
Leadership is transferred only if the migrations or the essential group keep failing: no task starts without them, and
they may work on another manager.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import structlog

from flota.base.background import cancel, essential
from flota.base.backoff import Backoff
from flota.manager.leader.clock_steps import ClockSteps
from flota.manager.leader.leader_loops import LoopGroup
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.loops.loop_health import LoopHealth
from flota.manager.raft.interface import RaftError
from flota.manager.raft.node import RaftNode

_log = structlog.get_logger("leader")
_INITIAL_DELAY, _MAX_DELAY = 0.5, 10.0
# Consecutive failures of the essential group after which leadership is transferred.
_MAX_FAILURES = 3
# Seconds without an exception after which a group's earlier failures are forgotten.
_HEALTHY_AFTER = 60.0


class LeaderSupervisor:
    """`groups` is called at the start of each term and after each step of the clock. Exceptions go to `health`."""

    def __init__(
        self,
        raft: RaftNode,
        migrate: Callable[[], Awaitable[None]],
        groups: Callable[[], Sequence[LoopGroup]],
        health: LoopHealth,
        clock_steps: ClockSteps,
    ) -> None:
        self._raft, self._groups, self._health = raft, groups, health
        self._migrate, self._clock_steps = migrate, clock_steps

    async def run(self) -> None:
        """Runs until cancelled, or until the Raft member stops."""
        term: asyncio.Task[None] | None = None
        try:
            async for leads in self._raft.leadership():
                await cancel(term)
                self._health.clear()
                term = essential(self._clock_steps.lead(self._term), "the leader's work") if leads else None
        finally:
            await cancel(term)

    async def _term(self) -> None:
        _log.info("leading", term=self._raft.raft.term)
        await self._retry("migrations", self._migrate, is_essential=True)
        async with asyncio.TaskGroup() as tasks:
            for group in self._groups():
                running = self._retry(group.name, partial(self._run, group), is_essential=group.is_essential)
                tasks.create_task(running, name=group.name)

    async def _retry(self, name: str, work: Callable[[], Awaitable[None]], *, is_essential: bool) -> None:
        """Repeat `work` until it returns."""
        backoff = Backoff(_INITIAL_DELAY, _MAX_DELAY)

        def recovered() -> None:
            backoff.reset()
            self._health.recovered(name, "")

        while True:
            timer = asyncio.get_running_loop().call_later(_HEALTHY_AFTER, recovered)
            try:
                await work()
                return recovered()
            except Exception as error:  # noqa: BLE001 - reported, and the work is restarted
                failures = self._health.failed(name, "", error)
            finally:
                timer.cancel()
            if is_essential and failures % _MAX_FAILURES == 0:
                await self._step_down()
            await asyncio.sleep(backoff.next_delay())

    async def _run(self, group: LoopGroup) -> None:
        """Run the group's loops. Always ends with an exception."""
        if group.until_allowed is not None:
            await group.until_allowed()
        async with asyncio.TaskGroup() as tasks:
            for loop in group.make():
                if isinstance(loop, KeyedController):
                    loop.health = self._health
                tasks.create_task(loop.run(), name=loop.name)
        # A loop never returns, so something other than this supervisor must have cancelled it.
        raise RuntimeError("the loop has stopped")

    async def _step_down(self) -> None:
        try:
            await self._raft.transfer_leadership()
        except RaftError as error:
            _log.info("leadership cannot be transferred", reason=str(error))
