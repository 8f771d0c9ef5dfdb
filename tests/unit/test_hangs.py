"""A short unit test fails when it spins or sleeps, but not when the machine delays it."""

import signal
from types import SimpleNamespace

import pytest

from tests.runner import hangs
from tests.runner.hangs import Activity

# With this marker, the patched module does not watch these tests themselves.
pytestmark = pytest.mark.timeout(60)
IDLE = Activity(runnable_seconds=9, disk_bytes=0, has_children=False)


@pytest.mark.parametrize(
    ("after", "has_slept"),
    [
        pytest.param(IDLE._replace(runnable_seconds=9.1), True, id="polls"),
        pytest.param(IDLE._replace(runnable_seconds=10), False, id="waits for a processor"),
        pytest.param(IDLE._replace(runnable_seconds=8), False, id="a thread has ended"),
        pytest.param(IDLE._replace(disk_bytes=4096), False, id="waits for a disk"),
        pytest.param(IDLE._replace(has_children=True), False, id="waits for a child"),
        pytest.param(None, False, id="no counters"),
    ],
)
def test_a_delay_by_the_machine_is_no_sleep(after, has_slept):
    assert hangs.has_slept(IDLE, after) == has_slept


@pytest.mark.parametrize(
    ("readings", "cpu_share", "reference_seconds", "error"),
    [
        pytest.param([IDLE] * 4, 0, 0.01, "slept for 15 s", id="sleeps"),
        pytest.param([IDLE, IDLE, IDLE, None] * 3, 0, 0.01, "wall time", id="sleeps with breaks"),
        pytest.param([None] * 3, 1, 0.01, "15 s of CPU time", id="spins"),
        pytest.param([None] * 9, 1, 0.11, "45 s of CPU time", id="spins on a slow processor"),
    ],
)
def test_a_hang_fails_at_its_last_check(monkeypatch, readings, cpu_share, reference_seconds, error):
    now = 0
    monkeypatch.setattr(hangs, "monotonic", lambda: now)
    monkeypatch.setattr(hangs, "process_time", lambda: now * cpu_share)
    monkeypatch.setattr(hangs, "_reference_seconds", lambda: reference_seconds)
    monkeypatch.setattr(hangs, "_activity", iter(readings).__next__)
    handlers, timers = [lambda *_: pytest.fail("wall time")], []
    alarm = SimpleNamespace(
        SIGALRM=signal.SIGALRM,
        ITIMER_REAL=signal.ITIMER_REAL,
        getsignal=lambda _: handlers[-1],
        signal=lambda _, handler: handlers.append(handler),
        getitimer=lambda _: (60, 0),
        setitimer=lambda _, seconds: timers.append(seconds),
    )
    monkeypatch.setattr(hangs, "signal", alarm)

    def expire():
        nonlocal now
        now += timers.pop()
        handlers[-1](signal.SIGALRM, None)

    hangs.watch()
    for _ in readings[1:]:
        expire()
    with pytest.raises(pytest.fail.Exception, match=error):
        expire()
