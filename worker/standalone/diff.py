"""The differences between a container and its image, read from its writable layer (overlayfs's upper directory).

Directories are opened by descriptor and no link is followed: the container may be changing them meanwhile.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from flota.v1.containers_pb2 import ContainerChangesResponse
from flota.worker.files.overlayfs import is_opaque, is_whiteout

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC

Change = ContainerChangesResponse.Change
MODIFIED = ContainerChangesResponse.KIND_MODIFIED
ADDED = ContainerChangesResponse.KIND_ADDED
DELETED = ContainerChangesResponse.KIND_DELETED


def changes(upper: Path, lower: Path) -> list[Change]:
    """Return the changes in `upper` against the image mounted at `lower`, sorted by path. Blocks. Raises OSError.

    A directory counts as modified if anything in it has changed.
    """
    with _opened(str(upper)) as above, _opened(str(lower)) as below:
        found = list(_within(above, below, "")) if above is not None else []
    return sorted(found, key=lambda change: change.path.split("/"))


def _within(above: int, below: int | None, path: str) -> Iterator[Change]:
    """Yield the changes within a directory. `below` is the image's directory at the same path, if there is one."""
    names = set(os.listdir(above))
    for name in names:
        try:
            status = os.lstat(name, dir_fd=above)
        except FileNotFoundError:
            continue
        yield from _of(name, status, above, below, f"{path}/{name}")
    if below is not None and is_opaque(above):
        for name in set(os.listdir(below)) - names:
            yield Change(path=f"{path}/{name}", kind=DELETED)


def _of(name: str, status: os.stat_result, above: int, below: int | None, path: str) -> Iterator[Change]:
    before = _status(name, below)
    if is_whiteout(status):
        if before is not None:
            yield Change(path=path, kind=DELETED)
        return
    inner = list(_inside(name, above, below, path)) if stat.S_ISDIR(status.st_mode) else []
    if before is None:
        yield Change(path=path, kind=ADDED)
    elif inner or not (stat.S_ISDIR(before.st_mode) and _same_attributes(before, status)):
        yield Change(path=path, kind=MODIFIED)
    yield from inner


def _inside(name: str, above: int, below: int | None, path: str) -> Iterator[Change]:
    with _opened(name, above) as upper, _opened(name, below) as lower:
        if upper is not None:
            yield from _within(upper, lower, path)


def _status(name: str, directory: int | None) -> os.stat_result | None:
    if directory is None:
        return None
    try:
        return os.lstat(name, dir_fd=directory)
    except FileNotFoundError:
        return None


def _same_attributes(one: os.stat_result, other: os.stat_result) -> bool:
    """Whether mode, owner and mtime match. A directory that overlayfs merely copied up counts as unchanged."""
    return (one.st_mode, one.st_uid, one.st_gid, one.st_mtime_ns) == (
        other.st_mode,
        other.st_uid,
        other.st_gid,
        other.st_mtime_ns,
    )


@contextmanager
def _opened(name: str, directory: int | None = None) -> Iterator[int | None]:
    """Provide a directory's descriptor; None if `name` is not a directory, or its parent does not exist."""
    if directory is None and not name.startswith("/"):
        yield None
        return
    try:
        descriptor = os.open(name, _DIRECTORY, dir_fd=directory)
    except OSError:
        yield None
        return
    try:
        yield descriptor
    finally:
        os.close(descriptor)
