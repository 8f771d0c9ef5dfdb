"""Finds the file systems that flota writes to. An operator may mount a disk at any folder of the state directory."""

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flota.base.files import small_files

# The number of calls that must fail in a row, since one error proves no failed disk.
_PROBES = 3
# The types of network and cluster file systems, as `file_system_of` gives them.
_ON_NETWORK = {
    "afs", "beegfs", "ceph", "cifs", "gfs2", "gpfs", "lustre", "nfs", "ocfs2", "smb3",
    "fuse.ceph", "fuse.ceph-fuse", "fuse.gcsfuse", "fuse.glusterfs", "fuse.juicefs", "fuse.mfs", "fuse.moosefs",
    "fuse.rclone", "fuse.s3fs", "fuse.seaweedfs", "fuse.sshfs",
}  # fmt: skip


class FileSystem(NamedTuple):
    # The first of flota's directories that was found on this file system.
    directory: str
    usage: os.statvfs_result
    is_read_only: bool


def file_systems(state: Path, *others: Path) -> list[FileSystem]:
    """Return the distinct file systems of `state`, its folders and `others`. Skips unreadable directories. Blocks."""
    directories = [str(state)]
    with suppress(OSError), os.scandir(state) as entries:
        directories += sorted(entry.path for entry in entries if entry.is_dir())
    found: dict[tuple[int, int], FileSystem] = {}
    for directory in (*directories, *map(str, others)):
        with suppress(OSError):
            usage = os.statvfs(directory)
            # XFS refuses stat(2) after a shutdown.
            device = usage.f_fsid if is_shut_down(directory) else os.stat(directory).st_dev
            # A bind mount can be read-only on a writable file system.
            key = device, usage.f_flag & os.ST_RDONLY
            if key not in found:
                found[key] = FileSystem(directory, usage, is_read_only(directory))
    return list(found.values())


def is_read_only(directory: Path | str) -> bool:
    """Whether the directory is known to be on a file system that refuses writes. Blocks."""
    if is_shut_down(directory):
        return True
    try:
        return bool(os.statvfs(directory).f_flag & os.ST_RDONLY) or _has_failed(os.stat(directory).st_dev)
    except OSError:
        return False


def is_shut_down(directory: Path | str) -> bool:
    """Whether the directory's file system answers with I/O errors, as XFS does after its disk has failed. Blocks."""
    return all(_fails_with_io_error(directory) for _ in range(_PROBES))


def _fails_with_io_error(directory: Path | str) -> bool:
    # After a shutdown, ext4 still answers stat(2) from its caches. This call fails there too, and no freeze blocks it.
    try:
        os.getxattr(directory, "user.flota.probe")
    except OSError as error:
        return error.errno == errno.EIO
    return False


def mount_point(directory: str) -> str:
    """The directory at which the file system of `directory` is mounted. Raises OSError."""
    path = Path(directory).resolve()
    # os.path.ismount does not recognize bind mounts.
    mounted = {
        os.fsdecode(line.split()[1]).replace("\\040", " ") for line in small_files.read("/proc/mounts").splitlines()
    }
    return next((str(one) for one in (path, *path.parents) if str(one) in mounted), "/")


def file_system_of(path: Path) -> str:
    """The type of the path's file system, from the columns of proc_pid_mountinfo(5); empty if it is not listed."""
    device = path.stat().st_dev
    with open("/proc/self/mountinfo") as lines:
        for fields in map(str.split, lines):
            if fields[2] == f"{os.major(device)}:{os.minor(device)}":
                # A share that is mounted as nfs is listed as nfs4 if the server has that version.
                return fields[fields.index("-", 6) + 1].removesuffix("4")
    return ""


def is_on_network(path: Path) -> bool:
    """Whether the path is on a network or cluster file system. Blocks. Raises OSError."""
    # statfs(2) triggers an automount, which stat(2) does not.
    os.statvfs(path)
    return file_system_of(path) in _ON_NETWORK


def _has_failed(device: int) -> bool:
    """Whether `device` holds an ext4 file system that refuses writes because of an error.

    Since Linux 6.15, the mounts of such a file system are not marked as read-only.
    """
    try:
        return b"emergency_ro" in small_files.read(f"/proc/fs/ext4/{_name_of(device)}/options")
    except OSError:
        return False


def ext4_warnings(device: int) -> int | None:
    """Return how many warnings the ext4 file system on `device` has logged since its mount; None for other types."""
    try:
        return int(small_files.read(f"/sys/fs/ext4/{_name_of(device)}/warning_count"))
    except OSError:
        return None


def _name_of(device: int) -> str:
    return os.readlink(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").rpartition("/")[2]
