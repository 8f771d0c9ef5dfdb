"""Reads a directory tree that a container may be changing, without ever leaving the tree.

Every step opens one name relative to an open directory, and follows no symlink. A file is first opened with O_PATH,
which neither activates a device nor blocks on a pipe. That same inode is then read through /proc/self/fd.
"""

import errno
import os
import stat
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from flota.base.files.complete_io import DISK_ERRORS
from flota.base.files.descriptors import Closing
from flota.specs.messages.error_reasons import Reason
from flota.worker.volumes.transfer import system

# The maximum directory depth. Each level takes a descriptor.
DEEPEST = 400
DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
# Errors that mean that the name is gone, or is no longer a directory.
GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
ROOT = "."
# The path that stands for the file `list_of(root)`. No entry of the tree has it.
LIST = "\0list"
# A path, its open parent, its name in that parent, and its status.
type Visit = tuple[str, int, str, os.stat_result]
# Returns the names to visit in the directory with this path. None means all.
type Selection = Callable[[str], Collection[str] | None]


class TransferError(Exception):
    """A transfer has failed. The message is for users, and `reason` for the leader."""

    reason: Reason | None = None


class UnreadableFile(TransferError):
    """The disk has failed a read of `path`, which is relative to the tree's root, at or after `offset`."""

    def __init__(self, path: str, reason: str | None, offset: int = 0) -> None:
        super().__init__(f"{path[:200]!r} cannot be read: {reason}")
        self.path, self.offset = path, offset


def list_of(root: Path) -> Path:
    """Return the file beside a volume's root that belongs to its state (kept_files/list_files.py).

    No volume has such a name.
    """
    return root.with_name(f"{root.name}@list")


def raise_if_unreadable(error: OSError, path: str, offset: int = 0) -> None:
    """Raise UnreadableFile if the error is the disk's, and the path is in the tree."""
    if error.errno in DISK_ERRORS and path != LIST:
        raise UnreadableFile(path, error.strerror, offset) from error


@contextmanager
def opened(root: Path) -> Iterator[int]:
    """Provide a descriptor of the tree's root. flota controls this path, so symlinks in it are followed."""
    with Closing(os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        yield descriptor


def walk(root: int, select: Selection = lambda _: None) -> Iterator[Visit]:
    """Visit the root and everything selected below it, in sorted order and each directory before its content.

    Raises TransferError, OSError.
    """
    yield ROOT, root, ".", os.fstat(root)
    levels = [_level("", os.open(".", DIRECTORY, dir_fd=root), select(ROOT))]
    try:
        while levels:
            prefix, parent, names = levels[-1]
            for name in names:
                try:
                    status = os.stat(name, dir_fd=parent, follow_symlinks=False)
                    inner = os.open(name, DIRECTORY, dir_fd=parent) if stat.S_ISDIR(status.st_mode) else None
                except OSError as error:
                    if error.errno in GONE:
                        continue
                    raise_if_unreadable(error, prefix + name)
                    raise
                if inner is None:
                    yield prefix + name, parent, name, status
                    continue
                levels.append(_level(f"{prefix}{name}/", inner, select(prefix + name)))
                if len(levels) > DEEPEST + 1:
                    raise TransferError(f"directories are nested more than {DEEPEST} deep below {prefix[:60]!r}")
                # Yield the directory's own descriptor, because its name may refer to something else by now.
                yield prefix + name, inner, ".", status
                break
            else:
                os.close(levels.pop()[1])
    finally:
        for _, descriptor, _ in levels:
            os.close(descriptor)


def _level(prefix: str, directory: int, selected: Collection[str] | None) -> tuple[str, int, Iterator[str]]:
    names: list[str] = []
    try:
        with suppress(FileNotFoundError):
            names = sorted(os.listdir(directory) if selected is None else selected)
    except BaseException as error:
        os.close(directory)
        if isinstance(error, OSError):
            raise_if_unreadable(error, prefix.removesuffix("/") or ROOT)
        raise
    return prefix, directory, iter(names)


def pin(parent: int, name: str) -> int:
    """Return an O_PATH descriptor of the entry, without following a symlink. Raises OSError."""
    return os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)


def path_of(pinned: int) -> str:
    """Return a path to a pinned inode. For a symlink, it refers to the link itself and not to its target."""
    return f"/proc/self/fd/{pinned}"


def drop_cached_pages(root: Path) -> None:
    """Sync a tree that nothing changes, and drop its files from the page cache. Raises TransferError, OSError."""
    with opened(root) as descriptor:
        if not os.listdir(descriptor):
            return
        system.sync_file_system(descriptor)
        for _, parent, name, status in walk(descriptor):
            if stat.S_ISREG(status.st_mode):
                with Closing(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)) as file:
                    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)


def seek(file: int, offset: int, whence: int, size: int) -> int:
    """Seek to data or a hole. On ext4 and btrfs this also waits for a write in progress, as a read does on XFS."""
    try:
        return os.lseek(file, offset, whence)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return size
        raise


def measure(root: Path) -> tuple[int, int]:
    """The disk space that a tree takes, and its number of files. Raises TransferError, OSError."""
    size = files = 0
    linked: set[tuple[int, int]] = set()
    with opened(root) as descriptor:
        for *_, status in walk(descriptor):
            if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
                if (status.st_dev, status.st_ino) in linked:
                    continue
                linked.add((status.st_dev, status.st_ino))
            size += status.st_blocks * 512
            files += 1
    return size, files
