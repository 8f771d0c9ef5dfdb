"""An event loop on virtual time. Sleeping is free, so weeks run in seconds, in the same order every time.

The loop never really waits: when no callback is ready, time jumps to the next timer. With neither callbacks nor timers
it raises Deadlock instead of hanging.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

from flota.manager.clocks.clock import SteadyTime


class Deadlock(Exception):
    """All tasks are waiting and no timer is set."""


class _NoWait(selectors.SelectSelector):
    """Polls file descriptors without blocking, and advances the virtual clock by the timeout instead."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is not None and len(self.get_map()) == 1:
            # Only the loop's own wake-up socket is registered, and the loop does not sleep.
            self.now += timeout
            return []
        ready = super().select(0)
        if not ready:
            if timeout is None:
                raise Deadlock("all tasks wait, and no timer is set")
            self.now += max(timeout, 0.0)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """asyncio on virtual time, beginning at 0 s."""

    def __init__(self) -> None:
        self._virtual = _NoWait()
        super().__init__(self._virtual)
        # asyncio's default of one nanosecond is lost to rounding after 194 days, and then no timer would ever be due.
        self._clock_resolution = 1e-7

    def time(self) -> float:
        return self._virtual.now

    def run_in_executor[R, *A](self, executor: Any, func: Callable[[*A], R], *args: *A) -> asyncio.Future[R]:
        """Run the work on the loop in zero virtual time. A real thread would finish at a nondeterministic time."""
        result: asyncio.Future[R] = self.create_future()

        def work() -> None:
            if not result.cancelled():
                try:
                    result.set_result(func(*args))
                except Exception as error:  # noqa: BLE001 - the caller gets it, as from a thread
                    result.set_exception(error)

        self.call_soon(work)
        return result

    def jump(self, seconds: float) -> None:
        """Advance time without running anything, as if the process were suspended. Timers then fire late."""
        self._virtual.now += seconds


class VirtualClock:
    """The wall clock of a simulation: a fixed start time plus the virtual loop's time."""

    # 2026-01-01T00:00:00Z
    EPOCH = 1_767_225_600.0
    # Seconds by which this clock is ahead. Changing it steps the wall clock, as NTP does, but not the event loop.
    offset = 0.0

    def now(self) -> SteadyTime:
        """Seconds since the Unix epoch."""
        try:
            return SteadyTime(self.EPOCH + self.offset + asyncio.get_running_loop().time())
        except RuntimeError:
            return SteadyTime(self.EPOCH + self.offset)


def run[R](main: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine to its end on a fresh virtual loop."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main)
