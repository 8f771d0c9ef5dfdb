"""Waiting on conditions of real clusters: poll with a limit, never sleep for a fixed time."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def pause_after(elapsed: float) -> float:
    """Return the seconds between two polls. The pause grows with the wait, because each poll costs CPU time."""
    return min(max(0.02, elapsed / 10), 0.25)


def wait_until(check: Callable[[], T], what: str, limit: float = 60, step: float | None = None) -> T:
    """Poll `check`, and return its first true result. Fail with `what` and the last result after `limit` seconds.

    `step` is a fixed pause between polls, in seconds. Pass a short one to observe a state that lasts only a moment.
    """
    started = time.monotonic()
    while True:
        value = check()
        if value:
            return value
        elapsed = time.monotonic() - started
        if elapsed > limit:
            raise AssertionError(f"not within {limit:.0f} s: {what} (last seen: {value!r})")
        time.sleep(pause_after(elapsed) if step is None else step)
