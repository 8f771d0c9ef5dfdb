"""A DrivenWorld in which each machine has its own disk speed, and can be paused or throttled.

A paused machine's callbacks are held back until it resumes, while its clock runs on. A callback belongs to the machine
that its context names.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context, ContextVar
from pathlib import Path

import pytest

from flota.manager.raft.transport_service import Receiver
from tests.simulation.raft.driven import DrivenWorld
from tests.simulation.raft.members import Wire

_MACHINE = ContextVar("machine", default="")


def _context_of(name: str) -> Context:
    context = Context()
    context.run(_MACHINE.set, name)
    return context


class SlowWorld(DrivenWorld):
    def __init__(self, seed: int, directory: Path, patch: pytest.MonkeyPatch) -> None:
        super().__init__(seed, directory)
        # The range of seconds that a write takes, by machine.
        self.write_times: dict[str, tuple[float, float]] = {}
        self._held: dict[str, list[asyncio.Handle]] = {}
        run = asyncio.Handle._run

        def run_unless_paused(handle: asyncio.Handle) -> None:
            if (held := self._held.get(handle._context.get(_MACHINE))) is not None:
                held.append(handle)
            else:
                run(handle)

        patch.setattr(asyncio.Handle, "_run", run_unless_paused)

    async def found(self) -> None:
        asyncio.get_running_loop().takes = self._write_time
        await super().found()
        await asyncio.sleep(1)

    def _write_time(self) -> float:
        return self.random.uniform(*self.write_times.get(_MACHINE.get(), (0.001, 0.001)))

    async def start(self, name: str, join: str | None = None) -> None:
        await asyncio.create_task(super().start(name, join), context=_context_of(name))

    def carry(self, wire: Wire, sender: Receiver, name: str, data: bytes) -> None:
        _context_of(name).run(super().carry, wire, sender, name, data)

    def slow_down_disks(self, shortest: float, longest: float) -> None:
        self.write_times = dict.fromkeys(self.names, (shortest, longest))

    async def pause(self, name: str, seconds: float) -> None:
        self._held[name] = []
        try:
            await asyncio.sleep(seconds)
        finally:
            asyncio.get_running_loop()._ready.extend(self._held.pop(name))

    async def throttle(self, name: str, longest_stall: float) -> None:
        """Let the machine run only in short bursts, until cancelled."""
        while True:
            await self.pause(name, self.random.uniform(0, longest_stall))
            await asyncio.sleep(0.05)

    async def until(self, condition: Callable[[], object], seconds: float) -> None:
        async with asyncio.timeout(seconds):
            while not condition():  # noqa: ASYNC110 - several nodes
                await asyncio.sleep(0.05)

    @property
    def term(self) -> int:
        return max(node.raft.term for node in self.nodes.values())
