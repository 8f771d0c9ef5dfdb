"""Handles the writes that no later task gets: to copies of shipped files, and in place of a missing volume."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import structlog

from flota.base.background import cancel
from flota.specs.task_states import is_replica
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import Files
from flota.worker.volumes.saved import labels_for, name_for

_log = structlog.get_logger("tasks")
# Seconds between checks. The interval doubles, because a check may read the status of every file.
_FIRST_INTERVAL, _MAX_INTERVAL = 2.0, 60.0


@asynccontextmanager
async def following_writes(task: Task, files: Files, report: Callable[[str], None]) -> AsyncIterator[None]:
    """During the block, call `report` once with the target of each image mount that the task writes to."""
    targets = {index: mount.target for index, mount in enumerate(task.spec.container.mounts) if mount.image_writable}

    async def follow() -> None:
        interval = _FIRST_INTERVAL
        while targets:
            await asyncio.sleep(interval)
            interval = min(2 * interval, _MAX_INTERVAL)
            for index in list(targets):
                with suppress(OSError):
                    if await asyncio.to_thread(files.has_written, task.id, index):
                        report(targets.pop(index))

    following = asyncio.create_task(follow()) if targets else None
    try:
        yield
    finally:
        await cancel(following)


async def save_writes(task: Task, files: Files) -> None:
    """Save what a replica has written to its image mounts. Call it between its program's end and its removal."""
    if not task.service_id or not is_replica(task) or task.HasField("job_iteration"):
        return
    for index, mount in enumerate(task.spec.container.mounts):
        try:
            if mount.image_writable:
                await files.save_writes(task, index)
        except (ContainerError, OSError) as error:
            # On a full disk, only the removal of the container makes room.
            _log.error("cannot save a task's writes", task=task.id, mount=mount.target, reason=str(error))


async def save_left_files(task: Task, status: TaskStatus, files: Files) -> dict[str, str]:
    """Save the files that an ended command has left in place of volumes. Return `ContainerStatus.left_files`."""
    directories: dict[str, str] = {}
    for index in sorted(task.left_out_volumes):
        target = task.spec.container.mounts[index].target
        # The container may never have been created.
        with suppress(OSError):
            directories |= await asyncio.to_thread(files.left_directories, task.id, index, target)
    volumes = {}
    for path, directory in directories.items():
        name = name_for(task, status.timestamp.ToDatetime(), directory)
        try:
            await files.save_directory(directory, name, labels_for(task, path, None))
        except (ContainerError, OSError) as error:
            _log.error("cannot save a command's files", task=task.id, path=path, reason=str(error))
            name = ""
        volumes[path] = name
    return volumes
