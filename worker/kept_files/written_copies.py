"""Moves what an ended task has written to its own copies of shipped files into a volume."""

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread
from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import exists, is_dir, matching
from flota.specs.volumes.volume_labels import DELETED_VERSIONS
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.kept_files.merging import Conflict, merge
from flota.worker.kept_files.own_copies import is_unchanged, original_of
from flota.worker.kept_files.seeds import is_single_file
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.directories import UNSAVED
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer.system import sync_file_system


async def save(
    mount: Mount,
    number: int,
    paths: ContainerPaths,
    volumes: Volumes,
    name: str,
    labels: Mapping[str, str] | None,
    *,
    replaces: bool = False,
) -> bool:
    """Merge the writes to the image mount with this index into a volume. Return whether there were any.

    Without `labels`, the volume is an implicit one, which has the unchanged files. There, or with `replaces`, a file
    replaces the one with its name. The container must have ended, and may be removed with `keep_log` after a failure.
    The call may be repeated. Raises ContainerError, OSError.
    """
    await in_thread(_set_apart, mount, number, paths)
    directories = await in_thread(matching, paths.state, f"{UNSAVED}{number}-*")
    for directory in directories:
        await merge_into(volumes, directory, name, labels, replaces=replaces)
    return bool(directories)


async def merge_into(
    volumes: Volumes, directory: Path, name: str, labels: Mapping[str, str] | None, *, replaces: bool = False
) -> None:
    """Move a directory's files into a volume, and delete the directory. Raises ContainerError, OSError."""
    await volumes.create(name, Driver(), {} if labels is None else {**labels, DELETED_VERSIONS: "0"})
    async with volumes.lock(name):
        conflict = await in_thread(_conflict, volumes, name, replaces=replaces or labels is None)
        await in_thread(_merge, directory, volumes.mountpoint(name), conflict)
    volumes.changed()


def _conflict(volumes: Volumes, name: str, *, replaces: bool) -> Conflict:
    if not replaces:
        return Conflict.RENAME_ARRIVING if volumes.users(name) else Conflict.RENAME_PRESENT
    return Conflict.OVERWRITE if is_single_file(volumes.mountpoint(name)) else Conflict.REPLACE


def _set_apart(mount: Mount, number: int, paths: ContainerPaths) -> None:
    """Take the written files out of the container's layer. That is a rename, which also works on a full disk."""
    own = paths.state / "images" / str(number)
    for place in (*matching(own.parent, f"{number}-*"), own):
        upper, original = place / "upper", original_of(paths, number)
        if is_dir(upper) and _drop_unwritten(upper, creation := _creation(place, paths), original):
            # The copies of steps sort first, so that none of their files replaces one of the program.
            order = creation.start if place == own else f"0{creation.start}"
            _mounted_part(upper, mount).rename(paths.state / f"{UNSAVED}{number}-{order}")


def _merge(directory: Path, data: Path, conflict: Conflict) -> None:
    # The container's layer is volatile, so not even its program's fsync has reached the disk.
    with Closing(os.open(directory, os.O_RDONLY | os.O_DIRECTORY)) as source:
        sync_file_system(source)
    if not os.listdir(data):
        os.chown(data, (status := directory.stat()).st_uid, status.st_gid)
    merge(directory, data, conflict)
    mounts.delete(directory)


def _creation(place: Path, paths: ContainerPaths) -> range:
    """Return the nanoseconds between the making of the mount and the end of the container's creation."""
    # The bundle of a step is deleted at its end, and that of the task by a reboot.
    end = place.stat().st_mtime_ns
    if place.name.isdigit():
        with suppress(FileNotFoundError):
            end = Record.written_at(paths.bundle)
    return range((place / "base").stat().st_mtime_ns, end + 1)


def _drop_unwritten(upper: Path, creation: range, original: Path) -> bool:
    """Delete whiteouts, mount points, the files that `give_files` has copied, and those with only new attributes.

    Return whether more is left than empty files and Python's cache.
    """
    is_written, waiting = False, [str(upper)]
    while waiting:
        with os.scandir(folder := waiting.pop()) as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    waiting.append(entry.path)
                elif (
                    stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFLNK)
                    or status.st_ctime_ns in creation
                    or is_unchanged(upper, entry.path, status, original)
                ):
                    os.unlink(entry.path)
                elif status.st_size and not folder.endswith("/__pycache__"):
                    is_written = True
    return is_written


def _mounted_part(upper: Path, mount: Mount) -> Path:
    """Return the directory that the container saw. For a single file, return a directory with that file."""
    part = upper / mount.image_subpath
    if os.path.realpath(part) != str(upper.resolve() / mount.image_subpath) or not exists(part):
        # The subpath has a link, which must not be followed on the node.
        return upper
    return part if is_dir(part) else part.rename(part.with_name(PurePosixPath(mount.target).name)).parent
