"""A task's writes to shipped files are reported while it runs."""

import asyncio
from types import SimpleNamespace

from flota.v1.objects_pb2 import Task
from flota.worker.tasks import written_files
from tests.unit.worker.node import virtual


async def test_each_written_copy_is_reported_once(monkeypatch):
    monkeypatch.setattr(written_files, "_FIRST_INTERVAL", 0.001)
    mounts = [{"target": "/data"}, {"target": "/a", "image_writable": True}, {"target": "/b", "image_writable": True}]
    written, reports = {0, 2}, asyncio.Queue()
    containers = SimpleNamespace(has_written=lambda task_id, index: index in written)
    async with written_files.following_writes(
        Task(spec={"container": {"mounts": mounts}}), containers, reports.put_nowait
    ):
        assert await reports.get() == "/b"
        written.add(1)
        assert await reports.get() == "/a"
    assert reports.empty()


@virtual
async def test_checks_slow_down_to_one_a_minute_and_end_with_the_task():
    now, times = asyncio.get_running_loop().time, []
    containers = SimpleNamespace(has_written=lambda *_: times.append(now()))
    async with written_files.following_writes(
        Task(spec={"container": {"mounts": [{"image_writable": True}]}}), containers, None
    ):
        await asyncio.sleep(200)
    await asyncio.sleep(200)
    assert times == [2, 6, 14, 30, 62, 122, 182]
