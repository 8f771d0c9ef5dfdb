"""The log archive on real files: retention, and delivery to subscribers through the real broker."""

import asyncio
import errno
import os
import shutil
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest

from flota.specs.access.ownership import STACK
from flota.specs.task_states import RELEASE_SLOT, RUN_SLOTS
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.logs_pb2 import LogOptions, LogSelector, SubscribeLogsRequest
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.logs import archive as archive_module
from flota.worker.logs import chain, merging
from flota.worker.logs.archive import Archive
from flota.worker.logs.archive_reader import ArchiveReader
from flota.worker.logs.files import LogFile
from tests.unit.manager.dispatcher.swarm import DispatcherSwarm
from tests.unit.worker.logs.conmon import Conmon
from tests.unit.worker.logs.scene import PublishingWorker, Subscriber

STOPPED, FAILED = TaskStatus(state=TaskState.TASK_STATE_SHUTDOWN), TaskStatus(state=TaskState.TASK_STATE_FAILED)


def task_of(task_id: str, service: str = "web", stack: str = "shop", short_runs: int = 0) -> Task:
    task = Task(id=task_id, service_id=f"{service}-id", slot=2, restarts={"short_runs": short_runs})
    task.service_annotations.name, task.service_annotations.labels[STACK] = service, stack
    return task


async def remove(archive: Archive, task: Task, *lines: str, status: TaskStatus = STOPPED, at: int = 0) -> None:
    """Write a task's log, with timestamps starting at millisecond `at`. Then archive and delete it."""
    log = Conmon(archive.directory.parent / task.id / "log")
    log.lines = at
    log.write(*lines)
    log.close()
    await archive.add(task, status, log.path)
    shutil.rmtree(log.path.parent)


async def kept(archive: Archive, **limits) -> set[str]:
    archive.configure(SessionMessage(**limits))
    await archive.trim()
    ids = {log.task_id for log in await archive.logs()}
    assert ids == set(os.listdir(archive.directory))
    return ids


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    return Archive(tmp_path / "archive")


async def test_a_noisy_service_evicts_only_its_own_logs(archive: Archive) -> None:
    await remove(archive, task_of("quiet", "db"), "oldest of all")
    for number in range(6):
        await remove(archive, task_of(f"n{number}"), "x" * 400_000)
    await remove(archive, task_of("oversized"), "x" * 2_000_000)
    assert await kept(archive, log_space=1 << 20) == {"quiet", "n4", "n5"}
    await archive.give_way(1, 0)
    assert await kept(archive) == {"quiet", "n5"}


async def test_files_are_bounded_and_a_crash_loop_keeps_its_first_run(archive: Archive, monkeypatch) -> None:
    monkeypatch.setattr(archive_module, "MAX_FILES", 12)
    await remove(archive, task_of("quiet", "db"), "line")
    await remove(archive, task_of("former-version"), "line")
    for number in range(10):
        await remove(archive, task_of(f"run{number}", short_runs=number), "line", status=FAILED)
    assert await kept(archive) == {"quiet", "run0", "run8", "run9"}


@pytest.mark.parametrize("slot", [RELEASE_SLOT, RUN_SLOTS + 1])
async def test_completed_one_off_tasks_do_not_evict_the_first_run_of_a_crash_loop(
    archive: Archive, monkeypatch, slot: int
) -> None:
    monkeypatch.setattr(archive_module, "MAX_FILES", 6)
    await remove(archive, task_of("crash"), "line", status=FAILED)
    for number in range(12):
        task = task_of(f"command{number}")
        task.slot = slot
        await remove(archive, task, "line", status=TaskStatus(state=TaskState.TASK_STATE_COMPLETE))
    assert await kept(archive) == {"crash", "command11"}


async def test_logs_expire_only_after_the_swarms_retention_setting_is_known(archive: Archive, monkeypatch) -> None:
    await remove(archive, task_of("t1"), "line")
    monkeypatch.setattr(archive_module, "wall_time_ns", lambda: time.time_ns() + 8 * 86400 * 10**9)
    restarted = Archive(archive.directory)
    await restarted.trim()
    assert await kept(restarted, log_retention={"seconds": 30 * 86400}) == {"t1"}
    assert await kept(restarted) == set()


@pytest.mark.parametrize("days", [365, -365])
async def test_a_clock_step_neither_expires_logs_nor_keeps_them(archive: Archive, monkeypatch, days: int) -> None:
    await remove(archive, task_of("loaded"), "line")
    restarted = Archive(archive.directory)
    await remove(restarted, task_of("added"), "line")
    monkeypatch.setattr(archive_module, "wall_time_ns", lambda: time.time_ns() + days * 86400 * 10**9)
    assert await kept(restarted) == {"loaded", "added"}
    assert await kept(restarted, log_retention={"nanos": 1}) == set()


@pytest.mark.parametrize("limits", [{"log_space": 0}, {"log_retention": {}}])
async def test_a_limit_of_zero_disables_the_archive(archive: Archive, limits) -> None:
    await remove(archive, task_of("t1"), "line")
    assert await kept(archive, **limits) == set()
    await remove(archive, task_of("t2"), "line")
    assert await archive.logs() == []


async def test_a_killed_worker_or_a_full_disk_leaves_no_partial_log(archive: Archive, monkeypatch) -> None:
    await remove(archive, task_of("t1"), "line")
    (archive.directory / "t2.partial").mkdir()
    restarted = Archive(archive.directory)
    await remove(restarted, task_of("t1"), "line")
    await remove(restarted, task_of("empty"))

    def no_space(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(archive_module, "write_record", no_space)
    await remove(restarted, task_of("t3"), "line")
    assert await kept(restarted) == {"t1"}


async def test_a_purge_deletes_only_the_callers_stacks(archive: Archive) -> None:
    for task in (task_of("own"), task_of("foreign", stack="bank"), task_of("other", "db")):
        await remove(archive, task, "line")
    deleted, refused = await archive.purge(LogSelector(service_name="web"), lambda stack: stack == "shop")
    assert ([log.task_id for log in deleted], refused) == (["own"], 1)
    assert await kept(archive) == {"foreign", "other"}


async def test_a_reader_follows_rotated_files_into_the_archive(archive: Archive, tmp_path: Path) -> None:
    log = Conmon(tmp_path / "t1/log")
    for number in range(3):
        log.write(str(number))
        for path in chain.arrange(log.path, 5):
            chain.compress(path, lambda: False)
        log.rotate()
    log.write("3")
    file = LogFile(log.path, moves_to=archive.path_of("t1"))
    entries = file.read()
    await archive.add(task_of("t1"), STOPPED, log.path)
    shutil.rmtree(log.path.parent)
    while (more := file.read()) is not None:
        entries += more
    file.close()
    assert [entry.data for entry in entries] == [b"0\n", b"1\n", b"2\n", b"3\n"]


async def test_many_logs_are_merged_with_few_of_them_open(archive: Archive) -> None:
    for number in range(100):
        await remove(archive, task_of(f"t{number}"), *["x" * 40_000] * 3, at=2 * number)
    before = len(os.listdir("/proc/self/fd"))
    reader, times = ArchiveReader(await archive.logs(), archive.path_of, LogOptions()), []
    while not reader.finished:
        reader._step()
        assert len(os.listdir("/proc/self/fd")) < before + 5
        times += [time for _, time, _, _ in merging.merged([reader])]
    assert (len(times), times) == (300, sorted(times))


# Through the broker.


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[PublishingWorker]:
    async with DispatcherSwarm(tmp_path / "swarm", answer_limit=2.0).serving() as swarm:
        scene = PublishingWorker(swarm, tmp_path)
        await scene.fill()
        await scene.listen()
        yield scene
        await scene.close()


def subscribe(scene: PublishingWorker, selector: dict, **options) -> Subscriber:
    request = SubscribeLogsRequest(selector=selector, options=LogOptions(archived=True, **options))
    return Subscriber(scene.person, request, reads=True)


async def test_removed_services_are_found_by_name_on_a_node_without_tasks(scene: PublishingWorker) -> None:
    await remove(scene.archive, task_of("t1", "gone"), "a", "c", at=0)
    await remove(scene.archive, task_of("t2", "db"), "d", at=5)
    assert await subscribe(scene, {"stack": "shop"}, follow=True).end() == ["a\n", "c\n", "d\n"]
    assert await subscribe(scene, {"task_name": "db.2"}).end() == ["d\n"]
    assert await subscribe(scene, {"service_name": "gone"}, text="nothing").end() == []
    with pytest.raises(grpc.aio.AioRpcError, match="no node has logs of never"):
        await subscribe(scene, {"service_name": "never"}).end()


async def test_a_follower_gets_each_line_once_while_a_task_is_archived(scene: PublishingWorker) -> None:
    await remove(scene.archive, task_of("t0"), "error 0", "fine")
    live = await scene.task("t1")
    scene.logs["t1"] = replace(scene.logs["t1"], archive_path=scene.archive.path_of("t1"))
    live.lines = 10
    live.write("error 1")
    selector = {"service_ids": ["web"], "service_name": "web"}
    follower = subscribe(scene, selector, follow=True, text="error")
    await follower.until("error 0\n", "error 1\n")
    live.write("fine", "error 2")
    await scene.archive.add(task_of("t1"), STOPPED, live.path)
    assert await subscribe(scene, selector, text="error").end() == ["error 0\n", "error 1\n", "error 2\n"]
    shutil.rmtree(live.path.parent)
    del scene.logs["t1"]
    (await scene.task("t2")).write("error 3")
    await follower.until(*(f"error {number}\n" for number in range(4)))
    follower.go()


@pytest.mark.slow
async def test_only_a_node_that_does_not_answer_a_search_causes_a_warning(scene: PublishingWorker) -> None:
    (await scene.task("t1")).write("a", "b")
    await scene.swarm.create(Node(id="w2", description={"hostname": "host2"}))
    search = subscribe(scene, {"service_ids": ["web"]}, text="a")
    assert await search.end() == ["a\n"]
    assert search.warnings == ["node host2 does not answer (for 2 s): lines are missing"]


@pytest.mark.slow
async def test_a_long_search_neither_times_out_nor_blocks_the_event_loop(scene: PublishingWorker, monkeypatch) -> None:
    (await scene.task("t1")).write(*["x" * 65_000] * 25, "found")

    class SlowDisk(LogFile):
        def read(self):
            with pytest.raises(RuntimeError):
                asyncio.get_running_loop()
            time.sleep(0.1)
            return super().read()

    monkeypatch.setattr(merging, "LogFile", SlowDisk)
    monkeypatch.setattr(merging, "_SEARCH_CHUNKS", 1)
    search = subscribe(scene, {"service_ids": ["web"]}, text="found")
    assert (await search.end(), search.warnings) == (["found\n"], [])


async def test_a_damaged_log_causes_a_warning_and_the_others_are_read(scene: PublishingWorker) -> None:
    await remove(scene.archive, task_of("t1"), "lost")
    await remove(scene.archive, task_of("t2"), "whole")
    scene.archive.path_of("t1").with_name("log.1.gz").write_bytes(b"no gzip")
    search = subscribe(scene, {"stack": "shop"})
    assert await search.end() == ["whole\n"]
    assert search.warnings[0].startswith("node host1 cannot read the archived log of task t1")
