"""Fails a short unit test that hangs, by two measures that do not grow with the machine's load.

* A test *spins* if it uses far more CPU time than any good one. The limit follows the processor's measured speed.
* A test *sleeps* while it has no child process, uses no disk, and its threads neither run nor wait for a processor.

Any other hang, such as that of a child process, is left to pytest-timeout's limit on wall time. The checks share that
plugin's timer, so a test that ends before the first check costs nothing.
"""

import signal
from pathlib import Path
from time import monotonic, process_time, thread_time
from types import FrameType
from typing import NamedTuple

import pytest
from pytest_timeout import is_debugging

CHECK_INTERVAL = 5.0
# The longest real timer that a good test waits for has 10 seconds.
_MAX_SLEEPING_INTERVALS = 3
# The share of an interval that heartbeats and polls may take while a test sleeps.
_MAX_SLEEPING_SHARE = 0.05
# The CPU limit, in seconds and in runs of the reference loop. The costliest good test takes as long as 100 runs.
MIN_CPU_SECONDS, MAX_REFERENCE_RUNS = 10.0, 400


class Activity(NamedTuple):
    """The counters of this process."""

    runnable_seconds: float
    disk_bytes: int
    has_children: bool


def _activity() -> Activity | None:
    """Return None if the kernel lacks a counter, or a thread has just ended or waits for a disk."""
    try:
        threads = list(Path("/proc/self/task").iterdir())
        # The first two numbers are the nanoseconds on a processor and in its queue.
        runnable = sum(int(number) for thread in threads for number in (thread / "schedstat").read_text().split()[:2])
        has_children = any((thread / "children").read_text() for thread in threads)
        if any("State:\tD" in (thread / "status").read_text() for thread in threads):
            return None
        io = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    except OSError:
        return None
    return Activity(runnable / 1e9, int(io["read_bytes"]) + int(io["write_bytes"]), has_children) if runnable else None


def has_slept(before: Activity | None, after: Activity | None) -> bool:
    """Whether nothing but timers and events has delayed the process between two checks."""
    if before is None or after is None or before.has_children or after.has_children:
        return False
    # The sum falls when a thread ends.
    runnable = after.runnable_seconds - before.runnable_seconds
    return before.disk_bytes == after.disk_bytes and 0 <= runnable < _MAX_SLEEPING_SHARE * CHECK_INTERVAL


def _reference_seconds() -> float:
    started = thread_time()
    sum(number % 7 for number in range(500_000))
    return thread_time() - started


def watch() -> None:
    """Add the checks to the timer that pytest-timeout has just set. That plugin also cancels it."""
    time_out, (timeout, _) = signal.getsignal(signal.SIGALRM), signal.getitimer(signal.ITIMER_REAL)
    if not callable(time_out) or not timeout:
        return
    deadline, cpu_at_start = monotonic() + timeout, process_time()
    previous, sleeping_intervals = None, 0

    def check(number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        nonlocal previous, sleeping_intervals
        if (remaining := deadline - monotonic()) <= 0:
            time_out(number, frame)
            return
        current, cpu = _activity(), process_time() - cpu_at_start
        sleeping_intervals = sleeping_intervals + 1 if has_slept(previous, current) else 0
        previous = current
        spins = cpu > MIN_CPU_SECONDS and cpu > MAX_REFERENCE_RUNS * _reference_seconds()
        # The timer continues after a failure, because the test may catch it.
        signal.setitimer(signal.ITIMER_REAL, min(CHECK_INTERVAL, remaining))
        if is_debugging():
            return
        if spins:
            pytest.fail(f"the test hangs: it has used {cpu:.0f} s of CPU time")
        if sleeping_intervals >= _MAX_SLEEPING_INTERVALS:
            pytest.fail(f"the test hangs: it has slept for {sleeping_intervals * CHECK_INTERVAL:g} s")

    signal.signal(signal.SIGALRM, check)
    signal.setitimer(signal.ITIMER_REAL, min(CHECK_INTERVAL, timeout))
