"""Limits how many cluster tests run at a time, by the load of the machine.

Some cluster tests keep a core busy, and others only wait for a timeout. A fixed number of jobs would either leave the
cores idle or cause timeouts. So a few tests may always run, and one more starts only while the cores have spare time.
"""

import fcntl
import os
import time
from pathlib import Path
from typing import IO

ALWAYS_ADMITTED = 3
# A further test starts if the cores were less busy than this for `_WINDOW` seconds.
_MAX_LOAD = 0.7
_WINDOW = 3.0
_POLL = 0.05


class Slot:
    """One worker's permission to run tests. The workers of a run coordinate through lock files in `folder`."""

    def __init__(self, folder: Path, stat: Path = Path("/proc/stat")) -> None:
        folder.mkdir(exist_ok=True)
        self._folder, self._stat = folder, stat
        self._lock: IO[str] | None = None
        self._admitted = False
        self._sampled_at, self._sample, self._was_spare = time.monotonic(), self._ticks(), False

    def acquire(self) -> None:
        """Block until this worker may run a test. Return at once if it already may."""
        if self._admitted:
            return
        with (self._folder / "queue").open("w") as queue:
            # Workers wait in line, so that a worker that releases a slot cannot take it back at once.
            fcntl.flock(queue, fcntl.LOCK_EX)
            while not (self._lock_a_slot() or self._has_spare_time()):
                time.sleep(_POLL)
        self._admitted = True

    def release(self) -> None:
        if self._lock:
            # Closing is not enough if a test has forked this process.
            fcntl.flock(self._lock, fcntl.LOCK_UN)
            self._lock.close()
        self._lock, self._admitted = None, False

    def _lock_a_slot(self) -> bool:
        for number in range(ALWAYS_ADMITTED):
            lock = (self._folder / str(number)).open("w")
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                lock.close()
            else:
                self._lock = lock
                return True
        return False

    def _has_spare_time(self) -> bool:
        """Whether the load was low in the latest window. The answer holds for one window."""
        if (elapsed := time.monotonic() - self._sampled_at) >= _WINDOW:
            sample = self._ticks()
            busy, total = (now - then for now, then in zip(sample, self._sample, strict=True))
            # The average over a long test says little about the current load.
            self._was_spare = busy < _MAX_LOAD * total and elapsed < 2 * _WINDOW
            self._sampled_at, self._sample = time.monotonic(), sample
        return self._was_spare

    def _ticks(self) -> tuple[int, int]:
        """Return the busy and the total time of all cores."""
        _, nice, _, idle, iowait, *_ = ticks = [int(word) for word in self._stat.read_text().split()[1:9]]
        # Processes with a low priority yield to the tests, unless the tests are among them.
        yielding = nice if os.nice(0) <= 0 else 0
        return sum(ticks) - yielding - idle - iowait, sum(ticks)
