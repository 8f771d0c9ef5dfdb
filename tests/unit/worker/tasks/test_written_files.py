"""A task's writes to shipped files are reported while it runs."""

import asyncio
from types import SimpleNamespace

from flota.v1.objects_pb2 import Task
from flota.worker.tasks import written_files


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
