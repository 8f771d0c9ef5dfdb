"""The machine's wall clock: the only module that calls `time.time` (ruff refuses it elsewhere).

The wall clock steps, so the difference of two readings is not the time that has passed. mypy therefore refuses
subtraction with a WallTime. Measure durations with the event loop's time. docs/internals/time.md lists the uses.
"""

import time
from typing import TYPE_CHECKING, final


@final
class NotADuration:
    """The type of a difference with a WallTime. Use the event loop's time, or `age_of` and `seconds_until`."""


class WallTime(float):
    """Seconds since the Unix epoch, to be stored, shown, or compared with a date."""

    __slots__ = ()

    if TYPE_CHECKING:

        def __sub__(self, other: float) -> NotADuration: ...  # type: ignore[override]
        def __rsub__(self, other: float) -> NotADuration: ...  # type: ignore[misc, override]


def wall_time() -> WallTime:
    """The present time of day."""
    return WallTime(time.time())


def wall_time_ns() -> int:
    """The current Unix time in nanoseconds, for timestamps and comparisons with them."""
    return time.time_ns()


def age_of(date: float) -> float:
    """Return the seconds since a stored or received Unix time. After a clock step, any value is possible."""
    return time.time() - date


def seconds_until(date: float) -> float:
    """Seconds until a Unix time; negative if it has passed."""
    return date - time.time()


def date_before(seconds: float) -> float:
    """Return the Unix time `seconds` ago, to select records by their dates."""
    return time.time() - seconds
