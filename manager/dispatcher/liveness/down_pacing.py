"""Keeps a busy leader from marking many nodes DOWN at once. Pure.

* When many nodes are missing and some are reconnecting (after a leader change or a manager failure), the others may be
  queued, and get more time.
* When many nodes are lost at once, they are marked DOWN over several seconds.
"""

import math
from collections import deque
from collections.abc import Sized

# "Many" nodes means MANY nodes or the fraction MANY_PART of all nodes, whichever is more. At most that many are marked
# DOWN per second.
MANY, MANY_PART = 10, 1 / 20
# The maximum extra wait in seconds for a missing node while other nodes are reconnecting.
MAX_RETURN = 60.0


class DownPacing:
    """Its methods return the earliest time for marking a node DOWN, or -inf if there is no reason to wait."""

    def __init__(self, nodes: Sized) -> None:
        self._nodes = nodes
        # When a missing node last reconnected.
        self.returned_at = -math.inf
        # Whether many nodes were missing, and some of them are still reconnecting.
        self._is_mass_return = False
        # The times of the DOWN transitions within the last second.
        self._lost: deque[float] = deque()

    def queued_until(self, deadline: float, missing: int, grace: float, now: float) -> float:
        """Wait for a missing node past its `deadline`, until no other has reconnected for `grace` seconds."""
        if missing >= self._many():
            self._is_mass_return = True
        elif now > self.returned_at + grace:
            self._is_mass_return = False
        return min(self.returned_at + grace, deadline + MAX_RETURN) if self._is_mass_return else -math.inf

    def next_down_at(self, now: float) -> float:
        """Wait if many nodes went DOWN within the last second."""
        while self._lost and self._lost[0] <= now - 1:
            self._lost.popleft()
        return self._lost[0] + 1 if len(self._lost) >= self._many() else -math.inf

    def went_down(self, now: float) -> None:
        """Record that a node was marked DOWN."""
        self._lost.append(now)

    def _many(self) -> float:
        return max(MANY, MANY_PART * len(self._nodes))
