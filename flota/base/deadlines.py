"""The deadlines between processes, and the measurements from which they derive. Pure; times are monotonic seconds.

A process cannot tell a slow peer from a dead one, so a deadline depends on what happens when it passes:

* A cheap and reversible reaction, such as an election or a spare task, follows after `allowing_for(base, delay)`. That
  is `base` on a good machine, and grows with the delay that was recently measured.
* A harmful reaction, such as stopping a task, failing a command or paging, also outlasts TOLERATED_PAUSE, because no
  measurement predicts a first pause.

Three quantities are measured, each as a `RecentDelay`: the time of a disk write, the lag of a process's own event loop,
and the time that a peer takes to answer. docs/reference/deadlines.md lists every deadline.
"""

# The longest pause of a machine or a disk that must do no harm, such as that of a hypervisor's snapshot.
TOLERATED_PAUSE = 10.0
# A measured delay counts for at most this long, so that one hung peer cannot extend a deadline without limit.
MAX_DELAY = 30.0
# The next delay may be this many times as long as the recent ones.
_MARGIN = 2.0


class RecentDelay:
    """The longest recent sample of a delay. It rises at once, and halves every `half_life` seconds."""

    def __init__(self, half_life: float = 30.0) -> None:
        self._half_life = half_life
        self._peak = 0.0
        self._peak_at = 0.0

    def record(self, seconds: float, now: float) -> None:
        """Add a sample that ended at `now`."""
        self._peak = max(self.at(now), min(seconds, MAX_DELAY))
        self._peak_at = now

    def at(self, now: float) -> float:
        """Return the delay to expect at `now`."""
        half_lives = max(0.0, now - self._peak_at) / self._half_life
        return float(self._peak * 0.5**half_lives)


def allowing_for(base: float, delay: float) -> float:
    """Return the timeout of a step that gets `base` seconds on a good machine, and was recently late by `delay`."""
    return base + _MARGIN * min(delay, MAX_DELAY)


# Between managers, and between a client and a manager.


# Between a node and the leader.
