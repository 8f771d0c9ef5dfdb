"""Copies an image's directory into a new volume. It is a separate program that chroots into the volume.

    python -m flota.worker.volumes.copy_up [--merge] CONTENT TOKEN VOLUME [USER-NAMESPACE]

Owners, modes, extended attributes, times, hard links and holes are kept. Other containers may already use the volume.
Their symlinks cannot escape the chroot, and their files are not overwritten.

The copy is made in a temporary directory inside the volume, which is renamed when it is complete. Its entries are then
moved to the volume's root. Both names of that directory contain TOKEN, and nothing outside it is ever deleted.

With --merge, the volume need not be empty: a container that has yet to start has made its mount points there.
"""

import errno
import os
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress

from flota.base.files.complete_io import raise_if_disk_error, read_at, write_at
from flota.base.files.descriptors import Closing
from flota.worker.files.chroot import enter
from flota.worker.images.layers.attributes import chown, copy_attributes, set_time

_CHUNK = 1 << 20
_NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_PREFIX = ".flota-fill-"
# Where release 0.12.0 has the list of the image's files (kept_files/older_lists.py).
LIST_FOLDER = ".flota-files"


def has_data(directory: str | os.PathLike[str]) -> bool:
    """Whether a volume has any files, ignoring the temporary directories of `fill`. Raises OSError.

    On a network share, such a directory may belong to another node. An empty LIST_FOLDER is only a mount point.
    """
    with os.scandir(directory) as entries:
        return any(not entry.name.startswith(_PREFIX) and not _is_mount_point(entry) for entry in entries)


def _is_mount_point(entry: os.DirEntry[str]) -> bool:
    return entry.name == LIST_FOLDER and entry.is_dir(follow_symlinks=False) and not os.listdir(entry)


def fill(content: int, token: str, *, merges: bool = False) -> None:
    """Fill the root directory if it is empty, or finish the attempt with the same token. Raises OSError."""
    partial, whole = f"/{_PREFIX}{token}.partial", f"/{_PREFIX}{token}"
    if _exists(partial):
        shutil.rmtree(partial)
    if not _exists(whole):
        if not merges and has_data("/"):
            return
        os.mkdir(partial, 0o700)
        try:
            os.chdir(partial)
            _copy_tree(content)
            os.chdir("/")
            if not merges and has_data("/"):
                return
            copy_attributes(content, "/")
            os.rename(partial, whole)
        finally:
            shutil.rmtree(partial, ignore_errors=True)
    for name in os.listdir(whole):
        if merges:
            _merge(f"{whole}/{name}", f"/{name}")
        else:
            _move(f"{whole}/{name}", f"/{name}")
    shutil.rmtree(whole)
    set_time("/", os.fstat(content).st_mtime_ns)


def _exists(path: str) -> bool:
    """Like `os.path.lexists`, but raises the errors that do not mean that the file is missing."""
    try:
        os.lstat(path)
    except FileNotFoundError:
        return False
    return True


def _move(source: str, target: str) -> None:
    """Move a file without replacing `target`. Tries link(2) first, because NFS has no RENAME_NOREPLACE.

    Falls back to a rename for directories, and for shares without hard links.
    """
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:
        if not _exists(target):
            os.rename(source, target)


def _merge(source: str, target: str) -> None:
    """Like `_move`, but fill a directory that exists. Replacing it would detach the mounts on it and below it."""
    if not (_exists(target) and all(stat.S_ISDIR(os.lstat(path).st_mode) for path in (source, target))):
        _move(source, target)
        return
    for name in os.listdir(source):
        _merge(f"{source}/{name}", f"{target}/{name}")
    with Closing(os.open(source, _DIRECTORY)) as original, Closing(os.open(target, _DIRECTORY)) as directory:
        copy_attributes(original, directory)


def _copy_tree(content: int) -> None:
    """Copy the directory with the descriptor `content` into the working directory. Raises OSError."""
    directories = []
    known: dict[tuple[int, int], str] = {}
    for folder, inner, files, here in os.fwalk(".", onerror=raise_if_disk_error, dir_fd=content):
        for name in [*inner, *files]:
            path, status = f"{folder}/{name}", os.lstat(name, dir_fd=here)
            with suppress(FileExistsError):
                if stat.S_ISDIR(status.st_mode):
                    directories.append(path)
                    os.mkdir(path, 0o700)
                elif (first := known.get((status.st_dev, status.st_ino))) is not None:
                    os.link(first, path, follow_symlinks=False)
                else:
                    copy_file(name, here, status, path)
                    if status.st_nlink > 1:
                        known[status.st_dev, status.st_ino] = path
    # Set the directories' attributes last, because creating entries changes their times.
    for path in reversed(directories):
        source, target = os.open(path, _DIRECTORY, dir_fd=content), -1
        try:
            target = os.open(path, _DIRECTORY)
            set_time(target, copy_attributes(source, target))
        finally:
            os.close(source)
            if target >= 0:
                os.close(target)


def copy_file(name: str, here: int, status: os.stat_result, path: str) -> None:
    """Copy a file that is no directory from the directory `here` to the new `path`. Raises OSError."""
    if stat.S_ISREG(status.st_mode):
        with (
            Closing(os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=here)) as source,
            Closing(os.open(path, _NEW, 0o600)) as target,
        ):
            for offset, size in _parts(source, status.st_size):
                _copy_part(source, target, offset, size)
            os.ftruncate(target, status.st_size)
            set_time(target, copy_attributes(source, target))
        return
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(name, dir_fd=here), path)
    else:
        os.mknod(path, status.st_mode, status.st_rdev)
    chown(path, status.st_uid, status.st_gid)
    set_time(path, status.st_mtime_ns)


def _parts(source: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and size of each data range of a file, skipping holes."""
    end = 0
    while end < size:
        try:
            begin = os.lseek(source, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(source, begin, os.SEEK_HOLE)
        yield begin, end - begin


def _copy_part(source: int, target: int, offset: int, size: int) -> None:
    while size:
        data = read_at(source, min(size, _CHUNK), offset)
        if not data:
            raise OSError(errno.EIO, "the image's file became shorter")
        write_at(target, data, offset)
        offset, size = offset + len(data), size - len(data)


if __name__ == "__main__":
    is_merge = sys.argv[1] == "--merge"
    arguments = sys.argv[1 + is_merge :]
    try:
        opened = os.open(arguments[0], _DIRECTORY)
        os.umask(0)
        enter(*arguments[2:])
        fill(opened, arguments[1], merges=is_merge)
    except OSError as failure:
        print(failure, file=sys.stderr)
        sys.exit(1)
