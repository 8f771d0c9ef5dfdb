"""Gives shipped files a new time when a service returns to them, as `git checkout` does.

The files of a shipped image have the time at which they were first shipped. After a rollback they would be older than
what a program has compiled from the other version. The node then mounts a copy of the layer with the time of the
rollback. All tasks share that copy.

    STATE/dated/LAYER-TIME             the copy
    RUN/tasks/ID/images/NUMBER/dated   a link to it, for each mount that uses it
"""

import os
from pathlib import Path

import structlog

from flota.base.background import in_thread
from flota.base.files.complete_io import raise_if_disk_error
from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import exists, matching
from flota.specs.volumes.image_volumes import target_of
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.files import private_directories
from flota.worker.runtime.execution import processes
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer.system import sync_file_system

_log = structlog.get_logger("tasks")
_NAME = "dated"
_COPY_LIMIT = 600.0


async def provide(volumes: Volumes, task: Task, mount: Mount, layer: Path, place: Path) -> Path | None:
    """Return the copy to mount instead of `layer`, if that is too old. `place` is the mount's. Raises OSError."""
    wanted = next(
        (one for one in task.shipped_times if (one.target, one.source) == (target_of(mount), mount.source)), None
    )
    if wanted is None:
        return None
    shipped_at = (await in_thread(os.lstat, layer / mount.image_subpath)).st_mtime_ns
    if shipped_at >= wanted.not_before.ToNanoseconds():
        return None
    time = wanted.since.ToNanoseconds()
    dated = _directory(volumes) / f"{layer.name}-{time}"
    async with volumes.lock(str(dated)):
        try:
            if not await in_thread(exists, dated):
                await _copy(layer, dated, time)
        except OSError as error:
            # A rollback must also start on a full disk.
            _log.warning("shipped files keep their former time", task=task.id, path=mount.target, reason=str(error))
            return None
        await in_thread((place / _NAME).symlink_to, dated)
    return dated


async def remove_unused(volumes: Volumes, bundles: Path) -> None:
    """Delete the copies that no container mounts. Raises OSError."""

    def remove(dated: Path) -> None:
        if not any(os.path.realpath(link) == str(dated.resolve()) for link in matching(bundles, f"*/images/*/{_NAME}")):
            unfinished = _unfinished(dated)
            mounts.delete(unfinished)
            if exists(dated):
                mounts.delete(dated.rename(unfinished))

    for found in await in_thread(matching, _directory(volumes), "*"):
        async with volumes.lock(str(dated := found.with_suffix(""))):
            await in_thread(remove, dated)


def _directory(volumes: Volumes) -> Path:
    return volumes.directory.with_name(_NAME)


def _unfinished(dated: Path) -> Path:
    return dated.with_suffix(".part")


async def _copy(layer: Path, dated: Path, time: int) -> None:
    """Raises OSError."""
    unfinished = _unfinished(dated)

    def finish() -> None:
        for _, subfolders, names, here in os.fwalk(unfinished, onerror=raise_if_disk_error):
            for name in (".", *subfolders, *names):
                os.utime(name, ns=(time, time), dir_fd=here, follow_symlinks=False)
        with Closing(os.open(unfinished, os.O_RDONLY | os.O_DIRECTORY)) as top:
            sync_file_system(top)
        unfinished.rename(dated)

    await in_thread(private_directories.directory, dated.parent)
    await in_thread(mounts.delete, unfinished)
    try:
        command = [
            "cp",
            "--recursive",
            "--no-dereference",
            "--preserve=mode",
            "--reflink=auto",
            "--",
            str(layer),
            str(unfinished),
        ]
        if (done := await processes.run(command, limit=_COPY_LIMIT)).code:
            raise OSError(done.output)
        await in_thread(finish)
    finally:
        await in_thread(mounts.delete, unfinished)
