"""Saves what an ended task has written to its copies of shipped files. See docs/reference/project-files.md."""

import os
import stat
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread
from flota.base.files.path_checks import exists, is_dir
from flota.base.wall_time import wall_time_ns
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.volumes import saved
from flota.worker.volumes.store import Volumes


async def save(task: Task, number: int, paths: ContainerPaths, volumes: Volumes) -> None:
    """Move the writes to the image mount with this index into a new volume. The container must have ended.

    The call may be repeated. Raises ContainerError, OSError.
    """
    mount, place = task.spec.container.mounts[number], paths.state / "images" / str(number)
    if not await in_thread(is_dir, place / "upper"):
        return
    creation = await in_thread(_creation, place, paths)
    if last_write := await in_thread(_drop_unwritten, place / "upper", creation):
        written_at = datetime.fromtimestamp(last_write / 1e9, UTC)
        name = saved.name_for(task, written_at, f"{task.id}/{number}/{creation.start}")
        run_time = (wall_time_ns() - creation.start) // 10**9
        labels = saved.labels_for(task, mount_config.target(mount.target), run_time)
        await saved.save(volumes, await in_thread(_mounted_part, place / "upper", mount), name, labels)


def _creation(place: Path, paths: ContainerPaths) -> range:
    """Return the nanoseconds between the making of the mount and the end of the container's creation."""
    try:
        end = Record.written_at(paths.bundle)
    except FileNotFoundError:
        # A reboot has deleted the bundle.
        end = place.stat().st_mtime_ns
    return range((place / "base").stat().st_mtime_ns, end + 1)


def _drop_unwritten(upper: Path, creation: range) -> int:
    """Delete whiteouts, mount points, and the files that `give_files` has copied.

    Return the time of the last write, or 0 if only empty files and Python's cache are left.
    """
    last_write, waiting = 0, [str(upper)]
    while waiting:
        with os.scandir(folder := waiting.pop()) as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    waiting.append(entry.path)
                elif stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFLNK) or status.st_ctime_ns in creation:
                    os.unlink(entry.path)
                elif status.st_size and not folder.endswith("/__pycache__"):
                    last_write = max(last_write, status.st_ctime_ns)
    return last_write


def _mounted_part(upper: Path, mount: Mount) -> Path:
    """Return the directory that the container saw. For a single file, return a directory with that file."""
    part = upper / mount.image_subpath
    if os.path.realpath(part) != str(upper.resolve() / mount.image_subpath) or not exists(part):
        # The subpath has a link, which must not be followed on the node.
        return upper
    return part if is_dir(part) else part.rename(part.with_name(PurePosixPath(mount.target).name)).parent
