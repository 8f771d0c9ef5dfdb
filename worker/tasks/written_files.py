"""Handles the writes that no later task gets: to copies of shipped files, and in place of a missing volume."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import structlog

from flota.base.background import cancel
from flota.specs.task_states import is_release, is_replica
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import Files
from flota.worker.tasks.state_machine import COMPLETE, FAILED, Outcome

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


async def unless_files_are_lost(outcome: Outcome, task: Task, files: Files) -> Outcome:
    """Return the outcome of a command, or a failure if it has succeeded but left files in place of a volume."""
    for index, volume in sorted(task.left_out_volumes.items()) if outcome.state == COMPLETE else ():
        target = task.spec.container.mounts[index].target
        with suppress(OSError):
            if await asyncio.to_thread(files.has_left_files, task.id, index, target):
                return Outcome(FAILED, "failed", _loss(task, volume, target), outcome.exit)
    return outcome


def _loss(task: Task, volume: str, target: str) -> str:
    remedy = "make it a pre_start step" if is_release(task) else "use `flota exec`"
    if not volume:
        return (
            f"only the service's replica has the image's VOLUME {target}, so the files that the command left there are "
            f"lost: {remedy}, or give the service an unnamed volume there if its files are disposable"
        )
    if not is_release(task):
        remedy = "use `flota run --volumes` or `flota exec`"
    return (
        f"volume {volume} is not mounted, so the files that the command left at {target} are lost: "
        f"{remedy}, or give the volume on-loss=empty if its files are disposable"
    )
