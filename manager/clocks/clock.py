"""The clocks that are injected into a manager's components.

Components wait through asyncio, so a virtual event loop can simulate weeks in a second. The injected clock makes
timestamps follow that virtual time.
"""

import time
from collections.abc import Callable
from typing import NewType, Protocol

from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.wall_time import WallTime, wall_time

# Seconds by which clocks may differ, or be corrected, without counting as a step.
MAX_SKEW = 2.0

SteadyTime = NewType("SteadyTime", float)


class Clock(Protocol):
    """For components that measure durations: the difference between two readings is the time that has elapsed."""

    def now(self) -> SteadyTime:
        """Seconds since the Unix epoch."""
        ...


class WallClock(Protocol):
    """A clock for expiry dates and display. It may jump.

    mypy therefore rejects using it as a Clock, and subtracting one reading from another.
    """

    def now(self) -> WallTime:
        """Seconds since the Unix epoch."""
        ...


class SystemClock:
    """The machine's WallClock."""

    def now(self) -> WallTime:
        """Seconds since the Unix epoch."""
        return wall_time()


class SteadyClock:
    """The wall clock without its steps: the difference between two readings is the time that has elapsed.

    After a step it continues on the monotonic clock until `follow` is called, which clock_steps.py does while none of
    the leader's loops runs.
    """

    def __init__(self, wall: WallClock | None = None, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._wall, self._monotonic = wall or SystemClock(), monotonic
        # Called by each reading that shows a step, on the reader's thread.
        self.on_step: Callable[[], object] = lambda: None
        self.follow()

    def now(self) -> SteadyTime:
        """Seconds since the Unix epoch."""
        wall, steady = float(self._wall.now()), self._monotonic() + self._offset
        if abs(wall - steady) <= MAX_SKEW:
            return SteadyTime(wall)
        self.on_step()
        return SteadyTime(steady)

    def step(self) -> float:
        """Seconds by which the wall clock has stepped since `follow`; 0 if it has not."""
        step = float(self._wall.now()) - self._monotonic() - self._offset
        return step if abs(step) > MAX_SKEW else 0.0

    def follow(self) -> None:
        """Continue from the wall clock's present time."""
        self._offset = float(self._wall.now()) - self._monotonic()


def timestamp(seconds: float) -> Timestamp:
    """A protobuf Timestamp for `seconds` since the Unix epoch."""
    whole = int(seconds // 1)
    return Timestamp(seconds=whole, nanos=int((seconds - whole) * 1_000_000_000))


def seconds(stamp: Timestamp) -> float:
    """Seconds since the Unix epoch of a Timestamp."""
    return stamp.seconds + stamp.nanos / 1_000_000_000
