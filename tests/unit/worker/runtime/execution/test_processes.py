"""Running short commands: output, timeouts and cancellation."""

import asyncio
import os
import signal
import subprocess

import pytest

from flota.base.background import to_the_end
from flota.worker.runtime.execution import processes

ENDLESS = ["/bin/sh", "-c", "echo said; exec sleep 1000"]


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


async def test_run_returns_the_output_and_exit_code() -> None:
    assert await processes.run(["/bin/sh", "-c", "echo out; echo err >&2; exit 3"]) == processes.Completed(
        3, "out\nerr"
    )
    done = await processes.run(["/bin/sh", "-c", "echo $A"], env={"A": "b"})
    assert done == processes.Completed(0, "b")
    assert (await processes.run(["/bin/sh", "-c", "kill -9 $$"])).code == -9


async def test_a_missing_command_raises_and_leaks_no_descriptor() -> None:
    with pytest.raises(FileNotFoundError):
        await processes.run(["/bin/nothing-like-it"])
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(FileNotFoundError):
        await processes.run_users(["/bin/nothing-like-it"], limit=1, end=kill)
    assert len(os.listdir("/proc/self/fd")) == before


async def test_a_command_times_out_at_its_limit() -> None:
    with pytest.raises(TimeoutError):
        await processes.run(ENDLESS, limit=0.1)
    with pytest.raises(TimeoutError):
        await processes.run_users(ENDLESS, limit=0.1, end=kill)


async def test_long_output_is_truncated_to_its_first_64_kib() -> None:
    script = "echo first; dd if=/dev/zero bs=64k count=50 2>/dev/null | tr '\\0' x; echo last"
    done = await processes.run_users(["/bin/sh", "-c", script], limit=10, end=kill)
    assert done.code == 0
    assert done.output.startswith("first\nxxx")
    assert len(done.output) == 64 << 10


async def test_a_background_child_does_not_delay_the_result() -> None:
    done = await processes.run_users(["/bin/sh", "-c", "sleep 5 & echo done"], limit=3, end=kill)
    assert done == processes.Completed(0, "done")


async def test_cancellation_kills_the_command() -> None:
    ended = []

    def end(pid: int) -> None:
        ended.append(pid)
        kill(pid)

    task = asyncio.create_task(processes.run_users(ENDLESS, limit=100, end=end))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(ProcessLookupError):
        os.kill(ended[0], 0)


async def test_a_command_that_survives_sigkill_does_not_block_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_KILL_LIMIT", 0.01)
    monkeypatch.setattr(subprocess.Popen, "kill", lambda process: None)
    pids: list[int] = []
    with pytest.raises(TimeoutError):
        await processes.run_users(["sleep", "10"], limit=0.01, end=pids.append)
    # The process is still running, which proves that the call did not wait for it.
    kill(pids[0])


async def test_to_the_end_finishes_its_work_despite_cancellation() -> None:
    go = asyncio.Event()
    steps = []

    async def work() -> str:
        steps.append("begun")
        await go.wait()
        steps.append("ended")
        return "result"

    task = asyncio.create_task(to_the_end(work()))
    for _ in range(3):
        await asyncio.sleep(0)
        task.cancel()
    assert steps == ["begun"]
    go.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert steps == ["begun", "ended"]
    assert await to_the_end(work()) == "result"


async def test_to_the_end_propagates_the_works_error() -> None:
    async def work() -> None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await to_the_end(work())
