"""The clock of a manager's components, as a parameter.

asyncio does the waiting, so a virtual event loop can run weeks in a second. Timestamps in a simulation follow virtual
time because the clock is passed in.
"""

import time
from collections.abc import Callable
from typing import Protocol

from google.protobuf.timestamp_pb2 import Timestamp

# Seconds by which clocks may differ, or be corrected, without counting as a step.
MAX_SKEW = 2.0


class Clock(Protocol):
    """Where a component reads the time."""

    def now(self) -> float:
        """Seconds since the Unix epoch."""
        ...


class SystemClock:
    """The machine's wall clock. It may step, so it is for expiry dates and display, not for durations."""

    def now(self) -> float:
        """Seconds since the Unix epoch."""
        return time.time()


class SteadyClock:
    """The wall clock without its steps: the difference between two readings is the time that has elapsed.

    After a step it continues on the monotonic clock until `follow` is called, which clock_steps.py does while none of
    the leader's loops runs.
    """

    def __init__(self, wall: Clock | None = None, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._wall, self._monotonic = wall or SystemClock(), monotonic
        self.follow()

    def now(self) -> float:
        """Seconds since the Unix epoch."""
        wall, steady = self._wall.now(), self._monotonic() + self._offset
        return wall if abs(wall - steady) <= MAX_SKEW else steady

    def step(self) -> float:
        """Seconds by which the wall clock has stepped since `follow`; 0 if it has not."""
        step = self._wall.now() - self._monotonic() - self._offset
        return step if abs(step) > MAX_SKEW else 0.0

    def follow(self) -> None:
        """Continue from the wall clock's present time."""
        self._offset = self._wall.now() - self._monotonic()


def timestamp(seconds: float) -> Timestamp:
    """A protobuf Timestamp for `seconds` since the Unix epoch."""
    whole = int(seconds // 1)
    return Timestamp(seconds=whole, nanos=int((seconds - whole) * 1_000_000_000))


def seconds(stamp: Timestamp) -> float:
    """Seconds since the Unix epoch of a Timestamp."""
    return stamp.seconds + stamp.nanos / 1_000_000_000
