"""Spaces out data so that it keeps a given rate. Pure; times are monotonic seconds."""

import math


class RateLimit:
    """A fixed rate that several senders may share. A sender that is up to `slack` seconds late may catch up."""

    def __init__(self, bytes_per_second: float, slack: float = 0.0) -> None:
        self.bytes_per_second = bytes_per_second
        self._slack = slack
        # The time at which the data reserved so far would finish at this rate.
        self._busy_until = -math.inf

    def reserve(self, size: int, now: float) -> float:
        """Return the seconds to wait before sending `size` bytes."""
        start = max(now - self._slack, self._busy_until)
        self._busy_until = start + size / self.bytes_per_second
        return max(0.0, start - now)
