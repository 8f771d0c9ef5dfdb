"""Handles the writes to a task's own copies of shipped files, and those in place of a missing volume."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import structlog

from flota.base.background import cancel
from flota.specs.task_states import is_canary, is_replica
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import is_shipped, target_of
from flota.specs.volumes.kept_paths import KeptPaths
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath, TaskStatus
from flota.worker.kept_files.saved import labels_for, name_for
from flota.worker.kept_files.saving import Saving
from flota.worker.runtime.container import ContainerError

_log = structlog.get_logger("tasks")
# Seconds between checks. The interval doubles, because a check may read the status of every file.
_FIRST_INTERVAL, _MAX_INTERVAL = 2.0, 60.0
_RETRY_INTERVAL = 5.0


@asynccontextmanager
async def following_writes(task: Task, files: Saving, report: Callable[[str], None]) -> AsyncIterator[None]:
    """During the block, call `report` once with the target of each image mount that the task writes to."""
    targets = {index: target_of(mount) for index, mount in enumerate(task.spec.container.mounts) if is_shipped(mount)}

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


async def save_writes(task: Task, status: TaskStatus, files: Saving) -> bool:
    """Save what a replica, canary or job has written to its own copies. Return False if some writes are unsaved.

    Call it between the program's end and the container's removal, which must then keep the log until it returns True.
    """
    if not task.service_id or not (is_replica(task) or is_canary(task)):
        return True
    is_saved, kept = True, kept_paths.reported(status.container)
    for index, mount in enumerate(task.spec.container.mounts):
        try:
            if is_shipped(mount):
                await files.save_writes(task, index, kept.get(target_of(mount), KeptPath()).volume)
        except (ContainerError, OSError) as error:
            _log.error("cannot save a task's writes yet", task=task.id, mount=mount.target, reason=str(error))
            is_saved = False
    return is_saved


async def until_saved(task: Task, status: TaskStatus, files: Saving) -> None:
    """Repeat `save_writes` until the disk has room."""
    while not await save_writes(task, status, files):  # noqa: ASYNC110 - no event tells of free space
        await asyncio.sleep(_RETRY_INTERVAL)


async def hand_on_writes(task: Task, status: TaskStatus, files: Saving) -> None:
    """Complete the implicit volumes that were made after the task's start. No move or successor may use them before."""
    kept = kept_paths.reported(status.container)
    if any(is_shipped(one) and target_of(one) in kept for one in task.spec.container.mounts):
        await until_saved(task, status, files)


async def save_left_files(task: Task, status: TaskStatus, files: Saving) -> dict[str, str]:
    """Save the files that an ended command has left in place of volumes. Return `ContainerStatus.left_files`.

    Those in place of a named volume get a new volume. The others are merged into one for each path, because every
    release may leave a log or a cache there.
    """
    directories: KeptPaths = {}
    for_named: set[str] = set()
    volumes = {}
    if task.HasField("left_image_volumes"):
        with suppress(OSError):
            directories |= await asyncio.to_thread(files.left_in_image_volumes, task)
    for index in sorted(task.left_out_volumes):
        target = task.spec.container.mounts[index].target
        if is_shipped(task.spec.container.mounts[index]):
            try:
                if name := await files.save_writes(task, index):
                    volumes[target] = name
            except (ContainerError, OSError) as error:
                _log.error("cannot save a command's files", task=task.id, path=target, reason=str(error))
                volumes[target] = ""
            continue
        # The container may never have been created.
        with suppress(OSError):
            directories |= (found := await asyncio.to_thread(files.left_directories, task.id, index, target))
            for_named.update(found if task.left_out_volumes[index] else ())
    for path, left in directories.items():
        try:
            if path in for_named:
                name = name_for(task, status.timestamp.ToDatetime(), left.directory)
                await files.save_directory(left, name, labels_for(task, path, None))
            else:
                name = await files.merge_directory(task, left)
        except (ContainerError, OSError) as error:
            _log.error("cannot save a command's files", task=task.id, path=path, reason=str(error))
            name = ""
        volumes[path] = name
    return volumes
