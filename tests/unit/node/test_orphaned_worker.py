"""The time that a new daemon gives the worker of a crashed one."""

import signal
import subprocess
from pathlib import Path

import pytest

from flota.base.deadlines import MAX_ANNOUNCE_TIMEOUT, STANDBY_DNS_TIMEOUT
from flota.node import process


async def test_a_slow_worker_is_not_killed_before_it_has_announced_its_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "_ended", lambda _, limit: limit >= STANDBY_DNS_TIMEOUT + MAX_ANNOUNCE_TIMEOUT)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as worker:  # noqa: ASYNC220 - only this test uses the loop
        process.write_pid_file(tmp_path / "worker.pid", worker.pid)
        await process.until_predecessor_ended("worker", tmp_path / "worker.pid")
    assert worker.returncode == 0


async def test_a_worker_that_does_not_end_in_time_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "_TIMEOUT", 0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as worker:  # noqa: ASYNC220 - only this test uses the loop
        process.write_pid_file(tmp_path / "worker.pid", worker.pid)
        await process.until_predecessor_ended("worker", tmp_path / "worker.pid")
    assert worker.returncode == -signal.SIGKILL
