"""The times at which a leader loop looks at its objects again, like the delaying queue of Kubernetes' controllers."""

import heapq
from collections.abc import Iterator


class Timers:
    """At most one pending time for each id."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        # May also have entries that an earlier time has superseded.
        self._heap: list[tuple[float, str]] = []

    @property
    def next_at(self) -> float | None:
        """No timer expires before this time. None if there is no timer."""
        return self._heap[0][0] if self._heap else None

    def set(self, id: str, at: float) -> None:
        """Let the timer expire at `at`, unless it is set to expire sooner."""
        if id not in self._due or at < self._due[id]:
            self._due[id] = at
            heapq.heappush(self._heap, (at, id))

    def pop_expired(self, now: float) -> Iterator[str]:
        """Remove and yield the expired timers one by one, the earliest first."""
        while self._heap and self._heap[0][0] <= now:
            at, id = heapq.heappop(self._heap)
            if self._due.get(id) == at:
                del self._due[id]
                yield id
