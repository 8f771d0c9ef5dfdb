"""System calls for files that Python's os module lacks. All raise OSError."""

import ctypes
import errno
import os
from pathlib import Path

from flota.base.c_library import checked, libc

libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
libc.sync_file_range.argtypes = [ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint]
_PUNCH_HOLE_KEEP_SIZE = 0x03
_SYNC_FILE_RANGE_WRITE = 2
_AT_FDCWD = -100
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2
# statfs(2): TMPFS_MAGIC, RAMFS_MAGIC.
_IN_MEMORY = (0x01021994, 0x858458F6)
# EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC, TMPFS_MAGIC.
_LOCAL = (0xEF53, 0x58465342, 0x9123683E, 0x01021994)
_ZEROS = bytes(1 << 20)


class SyncFailed(OSError):
    """A file system could not write all its data, or takes no writes at all (EROFS)."""


def sync_file_system(descriptor: int) -> None:
    """syncfs(2)."""
    try:
        checked(libc.syncfs(descriptor))
    except OSError as error:
        raise SyncFailed(error.errno, error.strerror) from None


def rename(source: Path, directory: int, name: str, flags: int) -> None:
    """renameat2(2), to `name` in the open `directory`."""
    checked(libc.renameat2(_AT_FDCWD, os.fsencode(source), directory, os.fsencode(name), flags))


def begin_writeback(descriptor: int) -> None:
    """Start writing a file's dirty pages, so that a later sync has less to wait for."""
    libc.sync_file_range(descriptor, 0, 0, _SYNC_FILE_RANGE_WRITE)


def punch_hole(descriptor: int, offset: int, length: int) -> None:
    """Punch a hole in a file, or write zeros if the file system does not support holes."""
    try:
        checked(libc.fallocate(descriptor, _PUNCH_HOLE_KEEP_SIZE, offset, length))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        end = min(offset + length, os.fstat(descriptor).st_size)
        while offset < end:
            offset += os.pwrite(descriptor, _ZEROS[: end - offset], offset)


def is_in_memory(descriptor: int) -> bool:
    """Whether the file system never writes pages back, so that writes to a mapped file may not change its times."""
    return _type_of(descriptor) in _IN_MEMORY


def is_local(descriptor: int) -> bool:
    """Whether the file system is of a type that only this kernel changes, unlike a network share or FUSE."""
    return _type_of(descriptor) in _LOCAL


def _type_of(descriptor: int) -> int:
    status = (ctypes.c_long * 32)()
    checked(libc.fstatfs(descriptor, status))
    return int(status[0]) & 0xFFFFFFFF
