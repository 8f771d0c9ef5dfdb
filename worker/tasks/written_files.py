"""Notices a task's writes to its copies of shipped files, so that users learn of them before a crash loses them."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from flota.base.background import cancel
from flota.v1.objects_pb2 import Task
from flota.worker.tasks.dependencies import Containers

# Seconds between checks. The interval doubles, because a check may read the status of every file.
_FIRST_INTERVAL, _MAX_INTERVAL = 2.0, 60.0


@asynccontextmanager
async def following_writes(task: Task, containers: Containers, report: Callable[[str], None]) -> AsyncIterator[None]:
    """During the block, call `report` once with the target of each image mount that the task writes to."""
    targets = {index: mount.target for index, mount in enumerate(task.spec.container.mounts) if mount.image_writable}

    async def follow() -> None:
        interval = _FIRST_INTERVAL
        while targets:
            await asyncio.sleep(interval)
            interval = min(2 * interval, _MAX_INTERVAL)
            for index in list(targets):
                with suppress(OSError):
                    if await asyncio.to_thread(containers.has_written, task.id, index):
                        report(targets.pop(index))

    following = asyncio.create_task(follow()) if targets else None
    try:
        yield
    finally:
        await cancel(following)
