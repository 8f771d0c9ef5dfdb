"""Owner, mode, extended attributes and time of unpacked files, by path (links are not followed) or descriptor."""

import errno
import os
import shutil
import stat

# The node's own programs rely on trusted.* attributes, and overlayfs also keeps state in user.overlay.*.
_RESERVED = ("trusted.", "user.overlay.")
# Free bytes with which any extended attribute fits on the disk. The kernel allows 64 KiB for one.
_ROOM_FOR_XATTR = 1 << 20


def chown(place: str | int, uid: int, gid: int) -> None:
    """Change the owner. Call it first: it clears set-id bits and capabilities. All functions raise OSError."""
    if isinstance(place, int):
        os.fchown(place, uid, gid)
    else:
        os.lchown(place, uid, gid)


def set_time(place: str | int, time: int) -> None:
    """Set atime and mtime, in nanoseconds since the epoch."""
    if isinstance(place, int):
        os.utime(place, ns=(time, time))
    else:
        os.utime(place, ns=(time, time), follow_symlinks=False)


def set_xattr(place: str | int, name: str, value: bytes) -> None:
    """Set an extended attribute, unless it is reserved for the node or the file system does not support it."""
    if name.startswith(_RESERVED):
        return
    try:
        if isinstance(place, int):
            os.setxattr(place, name, value)
        else:
            os.setxattr(place, name, value, follow_symlinks=False)
    except OSError as error:
        # ext4 and btrfs also answer ENOSPC if a file's attributes exceed one block. Removing images would not help.
        if error.errno == errno.ENOSPC and _has_room(place):
            reason = f"the extended attribute {name!r} ({len(value)} bytes) is too large for this node's file system"
            raise OSError(errno.E2BIG, reason) from None
        # An unsupported namespace, or a user.* attribute on something other than a file or directory.
        if error.errno != errno.EOPNOTSUPP and not (error.errno == errno.EPERM and name.startswith("user.")):
            raise


def _has_room(place: str | int) -> bool:
    disk = os.statvfs(place if isinstance(place, int) else os.path.dirname(place) or ".")
    return disk.f_bavail * disk.f_frsize >= _ROOM_FOR_XATTR


def copy_attributes(source: int, target: str | int) -> int:
    """Copy all attributes but the time, which is returned."""
    status = os.fstat(source)
    chown(target, status.st_uid, status.st_gid)
    os.chmod(target, stat.S_IMODE(status.st_mode))
    for name in os.listxattr(source):
        set_xattr(target, name, os.getxattr(source, name))
    return status.st_mtime_ns


def copy_file(directory: int, name: str, target: str) -> None:
    """Copy anything but a directory, with its attributes, from an open directory to the new path `target`."""
    status = os.lstat(name, dir_fd=directory)
    if stat.S_ISREG(status.st_mode):
        with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=directory), "rb") as source:
            with open(target, "xb") as copy:
                shutil.copyfileobj(source, copy)
            copy_attributes(source.fileno(), target)
    else:
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(name, dir_fd=directory), target)
        else:
            os.mknod(target, status.st_mode, status.st_rdev)
        chown(target, status.st_uid, status.st_gid)
    set_time(target, status.st_mtime_ns)
