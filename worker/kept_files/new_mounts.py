"""Gives a new named volume below a kept path the written files that it hides. Functions raise OSError.

The files also stay where they are, so that a rollback finds them.
"""

import os
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.path_checks import is_dir, walk
from flota.specs.services.task_templates import expand
from flota.specs.volumes.image_volumes import may_receive, target_of
from flota.specs.volumes.shipped_files import is_placeholder
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath, Mount
from flota.worker.kept_files.list_files import read_listing
from flota.worker.kept_files.writes import has_writes_in
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.volumes.filling import copy_up, is_being_filled
from flota.worker.volumes.store import Volumes


def hidden_folder(volumes: Volumes, kept: KeptPath, mount: Mount) -> Path | None:
    """Return the written folder beside code that the mount is about to hide, if it can receive the files. Blocks."""
    inside = target_of(mount).removeprefix(f"{kept.path}/")
    is_below = bool(kept.volume) and inside != target_of(mount) and mount.source != kept.volume
    if not is_below or not may_receive(mount) or mount.volume_nocopy:
        return None
    listing = read_listing(data := volumes.mountpoint(kept.volume))
    was_hidden = any(f"{inside}/".startswith(f"{one}/") for one in listing.version.mount_points)
    if was_hidden or not listing.files or not has_writes_in(data, listing, inside):
        return None
    return rootfs_paths.resolve(data, f"/{inside}")


async def fill(volumes: Volumes, task: Task, kept: KeptPath) -> None:
    """Fill the task's new volumes below the path, unless they have files of their own. Also raises ContainerError."""
    for mount in task.spec.container.mounts:
        if (source := await in_thread(hidden_folder, volumes, kept, mount)) is not None:
            async with volumes.lock(name := expand(mount.source, task, None)):
                if await in_thread(_may_fill, target := volumes.mountpoint(name)):
                    await copy_up(source, target, merges=True)


def _may_fill(volume: Path) -> bool:
    files = (
        os.path.join(folder, name)
        for folder, _, names in walk(volume)
        for name in names
        if not is_placeholder(name, is_written=True)
    )
    return is_dir(volume) and (is_being_filled(volume) or not any(os.lstat(file).st_size for file in files))
