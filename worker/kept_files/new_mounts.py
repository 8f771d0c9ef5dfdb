"""Deals with the written files that a mount below a kept path hides. Functions raise OSError.

A new named volume receives a copy of them. The service has given them up once that volume has them, or if the mount
is disposable. They stay where they are, so that a rollback finds them.
"""

import os
from functools import partial
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.path_checks import is_dir, lexists, walk
from flota.specs.services.task_templates import expand
from flota.specs.volumes.image_volumes import is_disposable, may_receive, target_of
from flota.specs.volumes.shipped_files import is_placeholder
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath, Mount
from flota.worker.kept_files.list_files import read_listing
from flota.worker.kept_files.writes import has_writes_in
from flota.worker.runtime.filesystem import network_shares, rootfs_paths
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


async def settle(volumes: Volumes, task: Task, kept: KeptPath) -> tuple[str, ...]:
    """Fill the task's new, empty volumes below the path, and return `Listing.given_up`. Also raises ContainerError.

    The caller must hold no volume's lock.
    """
    below = {
        target_of(mount).removeprefix(f"{kept.path}/"): mount
        for mount in task.spec.container.mounts
        if target_of(mount).startswith(f"{kept.path}/")
    }
    given_up = set((await in_thread(read_listing, volumes.mountpoint(kept.volume))).given_up if below else ())
    for inside, mount in below.items():
        if (source := await in_thread(hidden_folder, volumes, kept, mount)) is not None:
            async with volumes.lock(name := expand(mount.source, task, None)):
                target = volumes.mountpoint(name)
                if await network_shares.call(target, partial(_may_fill, target)):
                    await copy_up(source, target, merges=True)
                if await network_shares.call(target, partial(_has_all, target, source)):
                    given_up.add(inside)
        if is_disposable(target_of(mount), [mount]):
            given_up.add(inside)
    return tuple(sorted(given_up & below.keys()))


def _has_all(volume: Path, source: Path) -> bool:
    """Whether the volume has a file of the same name and size for each in `source`, as also after an import."""
    for folder, _, names in walk(source):
        for file in (os.path.join(folder, name) for name in names):
            size, copy = os.lstat(file).st_size, volume / os.path.relpath(file, source)
            if size and not (lexists(copy) and copy.lstat().st_size == size):
                return False
    return True


def _may_fill(volume: Path) -> bool:
    files = (
        os.path.join(folder, name)
        for folder, _, names in walk(volume)
        for name in names
        if not is_placeholder(name, is_written=True)
    )
    return is_dir(volume) and (is_being_filled(volume) or not any(os.lstat(file).st_size for file in files))
