"""Moves the files of one directory into another, which a container may be using. Blocks. Raises OSError.

No symbolic link is followed. A file leaves its source only when the target has it, so a repeated call completes an
interrupted one.
"""

import errno
import filecmp
import os
import shutil
import stat
from collections import Counter
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.worker.images.layers.attributes import copy_attributes
from flota.worker.kept_files import older_versions
from flota.worker.kept_files.listing import NEW
from flota.worker.volumes.copy_up import copy_file

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
# Leaves room for a suffix within the 255 bytes of a name.
_MAX_STEM = 230


class Conflict(Enum):
    """What happens to two different files with one name. A renamed file is called NAME.~NUMBER~."""

    REPLACE = auto()
    # As REPLACE, but the file keeps its inode, which a container may have mounted.
    OVERWRITE = auto()
    RENAME_PRESENT = auto()
    RENAME_ARRIVING = auto()


def merge(source: Path, target: Path, conflict: Conflict) -> None:
    """Move everything below `source` into `target`. Empty directories and duplicates may stay in `source`."""
    with Closing(os.open(source, _DIRECTORY)) as left, Closing(os.open(target, _DIRECTORY)) as right:
        _merge(left, right, conflict)


def _merge(source: int, target: int, conflict: Conflict) -> None:
    free_name = _FreeNames(target).next_for
    for name in os.listdir(source):
        arriving, present, new_name = os.lstat(name, dir_fd=source), _status(name, target), name
        are_files = present is not None and stat.S_ISREG(arriving.st_mode) and stat.S_ISREG(present.st_mode)
        if present is not None and not (stat.S_ISDIR(arriving.st_mode) and stat.S_ISDIR(present.st_mode)):
            if are_files and conflict is Conflict.RENAME_PRESENT and _have_same_content(name, source, target):
                continue
            if are_files and conflict is Conflict.OVERWRITE:
                _overwrite(name, source, target)
                continue
            if conflict is Conflict.RENAME_ARRIVING:
                new_name = free_name(name)
            elif conflict is not Conflict.REPLACE or stat.S_ISDIR(arriving.st_mode) or stat.S_ISDIR(present.st_mode):
                os.rename(name, older := free_name(name), src_dir_fd=target, dst_dir_fd=target)
                if are_files:
                    older_versions.mark(_path(target, older), name, is_newer=False)
        if stat.S_ISDIR(arriving.st_mode):
            _move_directory(name, source, new_name, target, conflict)
        else:
            _move_file(name, source, new_name, target)
        if are_files and new_name != name:
            older_versions.mark(_path(target, new_name), name, is_newer=True)
    os.fsync(target)


def _status(name: str, folder: int) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        return os.lstat(name, dir_fd=folder)
    return None


def _path(folder: int, name: str) -> str:
    return f"/proc/self/fd/{folder}/{name}"


def _have_same_content(name: str, source: int, target: int) -> bool:
    # The cache is keyed by these paths, whose descriptors are used again.
    filecmp.clear_cache()
    return filecmp.cmp(_path(source, name), _path(target, name), shallow=False)


class _FreeNames:
    """Names the versions of a folder's files. A later version has a higher number, also after deletions."""

    def __init__(self, folder: int) -> None:
        self._folder = folder

    @cached_property
    def _highest(self) -> Counter[str]:
        highest = Counter[str]()
        for found in filter(None, map(older_versions.VERSION.fullmatch, os.listdir(self._folder))):
            highest[found[1]] = max(highest[found[1]], int(found[2]))
        return highest

    def next_for(self, name: str) -> str:
        stem = os.fsdecode(os.fsencode(name)[:_MAX_STEM])
        while True:
            self._highest[stem] += 1
            if _status(free := f"{stem}.~{self._highest[stem]}~", self._folder) is None:
                return free


def _move_directory(name: str, source: int, new_name: str, target: int, conflict: Conflict) -> None:
    if is_new := _status(new_name, target) is None:
        if _renames(name, source, new_name, target):
            return
        os.mkdir(new_name, 0o700, dir_fd=target)
    with (
        Closing(os.open(name, _DIRECTORY, dir_fd=source)) as left,
        Closing(os.open(new_name, _DIRECTORY, dir_fd=target)) as right,
    ):
        if is_new:
            copy_attributes(left, right)
        _merge(left, right, conflict)


def _move_file(name: str, source: int, new_name: str, target: int) -> None:
    if _renames(name, source, new_name, target):
        return
    with suppress(FileNotFoundError):
        os.unlink(NEW, dir_fd=target)
    status = os.lstat(name, dir_fd=source)
    try:
        copy_file(name, source, status, _path(target, NEW))
        if stat.S_ISREG(status.st_mode):
            with Closing(os.open(NEW, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=target)) as copied:
                os.fsync(copied)
        os.rename(NEW, new_name, src_dir_fd=target, dst_dir_fd=target)
    finally:
        # A partial copy would keep the disk full.
        with suppress(FileNotFoundError):
            os.unlink(NEW, dir_fd=target)
    os.fsync(target)
    os.unlink(name, dir_fd=source)


def _overwrite(name: str, source: int, target: int) -> None:
    with (
        open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=source), "rb") as left,
        open(os.open(name, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW, dir_fd=target), "wb") as right,
    ):
        shutil.copyfileobj(left, right)
        right.flush()
        os.fsync(right.fileno())
    os.unlink(name, dir_fd=source)


def _renames(name: str, source: int, new_name: str, target: int) -> bool:
    """Rename the entry, unless the directories are on different mounts."""
    try:
        os.rename(name, new_name, src_dir_fd=source, dst_dir_fd=target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        return False
    return True
