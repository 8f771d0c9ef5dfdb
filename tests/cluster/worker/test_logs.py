"""The logs of a real worker's containers, read through the real log broker."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from flota.v1.logs_pb2 import LogStream
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import Driver, TaskState
from flota.worker.logs.files import LogFile
from tests.cluster.worker.log_readers import Person, touch
from tests.cluster.worker.machine import TIMEOUT, OneWorkerCluster, eventually, seconds

RUNNING, COMPLETE = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
ENDED = COMPLETE, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_SHUTDOWN


@pytest.fixture
async def booted(cluster: OneWorkerCluster) -> OneWorkerCluster:
    await cluster.boot()
    service = Service(id="svc")
    service.spec.annotations.name = "web"
    await cluster.swarm.create(service)
    return cluster


async def test_both_streams_and_lines_of_any_length(booted: OneWorkerCluster) -> None:
    task = booted.task("one", "echo out; echo err >&2; head -c 20000 /dev/zero | tr '\\0' x; echo; printf unfinished")
    await booted.swarm.create(task)
    await booted.until(task, COMPLETE)
    lines = await Person(booted).logs(task)
    errors = [text for stream, text in lines if stream == LogStream.LOG_STREAM_STDERR]
    assert errors == ["err\n"]
    said = "".join(text for stream, text in lines if stream == LogStream.LOG_STREAM_STDOUT)
    assert said == f"out\n{'x' * 20000}\nunfinished"


async def test_a_service_is_followed_through_its_tasks(booted: OneWorkerCluster) -> None:
    first = booted.task("first", "echo first; sleep 1000")
    await booted.swarm.create(first)
    await booted.until(first, RUNNING)
    following = asyncio.create_task(Person(booted).logs(follow=True, until=3))
    while len(await Person(booted).logs()) < 1:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    later = booted.task("later", "echo second; echo third >&2")
    await booted.swarm.create(later)
    assert {text for _, text in await following} == {"first\n", "second\n", "third\n"}


async def test_a_follower_misses_nothing_when_logs_rotate(booted: OneWorkerCluster) -> None:
    # Each batch has 3,500 bytes, so nearly each rotates the log. A batch waits until the previous one was received.
    rounds = "r=0; while [ $r -lt 6 ]; do n=0; while [ $n -lt 60 ]; do echo line $r $n; n=$((n+1)); done; r=$((r+1))"
    task = booted.task("one", f"{rounds}; while [ ! -e /go$r ]; do sleep 0.01; done; done")
    task.log_driver.CopyFrom(Driver(name="json-file", options={"max-size": "4k"}))
    await booted.swarm.create(task)
    root = f"/proc/{(await booted.until(task, RUNNING)).container.pid}/root"

    def heard(count: int) -> None:
        if count % 60 == 0:
            touch(f"{root}/go{count // 60}")

    lines = await Person(booted).logs(task, follow=True, heard=heard)
    assert [text for _, text in lines] == [f"line {r} {n}\n" for r in range(6) for n in range(60)]
    assert booted.log_file(task).stat().st_size < 5000


async def test_logs_can_be_followed_after_a_worker_restart(booted: OneWorkerCluster) -> None:
    task = booted.task("one", "echo before; while [ ! -e /go ]; do sleep 0.05; done; echo after")
    await booted.swarm.create(task)
    await booted.until(task, RUNNING)
    asked = Person(booted)
    while not await asked.logs(task):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await booted.machine.kill()
    await booted.boot()
    root = f"/proc/{booted.status(task).container.pid}/root"
    following = asyncio.create_task(asked.logs(task, follow=True))
    touch(f"{root}/go")
    assert [text for _, text in await following] == ["before\n", "after\n"]


async def test_rotated_files_are_kept_and_a_worker_kill_loses_no_line(booted: OneWorkerCluster) -> None:
    # 60 KB of lines in files of 8 KB. The worker is killed halfway, and restarted while another file fills.
    task = booted.task(
        "one",
        "n=0; while [ $n -lt 800 ]; do echo line $n; n=$((n+1));"
        " while [ $((n % 100)) = 0 -a ! -e /go$((n/100)) ]; do sleep 0.01; done; done; sleep 1000",
        stop_grace_period=seconds(0),
    )
    options = {"max-size": "8k", "max-file": "12", "compress": "true"}
    task.log_driver.CopyFrom(Driver(name="json-file", options=options))
    await booted.swarm.create(task)
    root = f"/proc/{(await booted.until(task, RUNNING)).container.pid}/root"
    directory = booted.log_file(task).parent
    following = asyncio.create_task(Person(booted).logs(task, follow=True, until=400))
    for part in range(1, 9):
        if part == 4:
            await following
            await booted.machine.kill()
        if part == 6:
            await booted.boot()
        # Each hundred lines are most of a file.
        await eventually(partial(_says, booted.log_file(task), f"line {100 * part - 1}"))
        touch(f"{root}/go{part}")
        if not 4 <= part < 6:
            # Wait until the worker has rotated the previous file.
            await eventually((directory / "log.tmp").exists)
    expected = [f"line {n}\n" for n in range(800)]
    assert [text for _, text in await following] == expected[:400]
    lines: list[str] = []
    async with asyncio.timeout(TIMEOUT):
        while len(lines) < 800:
            lines = [text for _, text in await Person(booted).logs(task)]
    assert lines == expected
    await eventually(lambda: any(one.suffix == ".gz" for one in directory.iterdir()))
    assert [text for _, text in await Person(booted).logs(task, tail=250)] == expected[-250:]
    await booted.want(task, TaskState.TASK_STATE_SHUTDOWN)
    await booted.until(task, *ENDED)
    await eventually(lambda: not (directory / "log.tmp").exists())
    assert [text for _, text in await Person(booted).logs(task)] == expected


async def test_a_flooded_log_keeps_its_last_lines_and_its_size_limit(booted: OneWorkerCluster) -> None:
    task = booted.task("one", "yes $(printf %01000d 0) | head -c 16000000; echo; echo last; sleep 1000")
    task.log_driver.CopyFrom(Driver(name="json-file", options={"max-size": "2m", "max-file": "3"}))
    await booted.swarm.create(task)
    await booted.until(task, RUNNING)
    log, largest = booted.log_file(task), 0

    def is_over() -> bool:
        nonlocal largest
        largest = max(largest, _on_disk(log.parent))
        return _says(log, "last")

    await eventually(is_over)
    # Three files, plus those that fill between two checks by the worker.
    assert largest < 6 * (2 << 20)
    # At least two full files, plus the third.
    lines = await Person(booted).logs(task)
    assert len(lines) > 2 * (2 << 20) / 1100
    assert lines[-1][1] == "last\n"


def _says(log: Path, last: str) -> bool:
    """Whether `last` is the last line of the log on disk. Works without a worker."""
    file = LogFile(log, tail=1)
    entries = file.read() or []
    file.close()
    return [one.data.decode() for one in entries] == [f"{last}\n"]


def _on_disk(directory: Path) -> int:
    """Return the total size of the log files in the directory, counting hard links once."""
    found = {}
    for one in directory.glob("log*"):
        with suppress(FileNotFoundError):
            status = one.stat()
            found[status.st_ino] = status.st_size
    return sum(found.values())
