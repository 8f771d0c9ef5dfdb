"""A task's writes to shipped files are reported while it runs."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import TaskStatus
from flota.worker.kept_files import task_copies
from flota.worker.kept_files.task_paths import TaskPaths
from tests.unit.worker.node import Node, virtual


async def test_each_written_copy_is_reported_once(monkeypatch):
    monkeypatch.setattr(task_copies, "_FIRST_INTERVAL", 0.001)
    mounts = [{"target": "/data"}, {"target": "/a", "image_writable": True}, {"target": "/b", "image_writable": True}]
    written, reports = {0, 2}, asyncio.Queue()
    containers = SimpleNamespace(has_written=lambda task_id, index: index in written)
    async with task_copies.following_writes(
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
    async with task_copies.following_writes(
        Task(spec={"container": {"mounts": [{"image_writable": True}]}}), containers, None
    ):
        await asyncio.sleep(200)
    await asyncio.sleep(200)
    assert times == [2, 6, 14, 30, 62, 122, 182]


@pytest.mark.parametrize(("seconds", "checks"), [([0.001], 1200), ([0.5], 14), ([9.0, *[0.001] * 2000], 1182)])
@virtual
async def test_the_search_for_a_first_write_takes_a_hundredth_of_the_time_at_most(seconds, checks):
    """A small volume is searched twice a second, also after one slow search."""
    durations, count = itertools.cycle(seconds), itertools.count()

    async def carry_over(task, kept):
        next(count)
        await asyncio.sleep(next(durations))
        return kept

    node, status = Node(), TaskStatus(container={"kept_volumes": {"/data": "volume:data"}})
    node.carry_over = carry_over
    kept = TaskPaths(
        lambda: Task(inherited_volumes={}), lambda: status.container, Mock(), node.parts().files, node.find
    )
    async with kept.following(PreparedTask(kept_volumes=status.container.kept_volumes, knows_kept_volumes=True)):
        await asyncio.sleep(600)
    assert next(count) == pytest.approx(checks, abs=4)
