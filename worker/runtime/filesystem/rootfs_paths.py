"""Resolves paths inside a root file system, so that no symlink of an image can escape it.

Use `resolve` only for roots in which nothing runs yet, because nothing may change between resolving a path and using
it.
"""

import errno
import os
import stat
from collections.abc import Collection
from pathlib import Path

from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import mounts

_MAX_LINKS = 40
# Errors that the root's content causes, rather than the machine's state. EXDEV means a magic link (openat2(2)).
_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES, errno.EXDEV)
# Limit for /etc/passwd and /etc/group; a line has about 60 bytes.
LARGEST_TEXT = 1 << 20


def resolve(root: Path, path: str) -> Path:
    """The host's path of `path` in `root`, with symlinks resolved as after chroot. It need not exist.

    Raises OSError (ELOOP) for a loop of symlinks.
    """
    return Path(_resolve(root, path))


def is_there(root: Path, path: str) -> bool:
    """Whether `path` exists in `root`, with symlinks resolved as after chroot."""
    try:
        os.lstat(_resolve(root, path))
        return True
    except OSError:
        return False


def is_within(path: str, directories: Collection[str]) -> bool:
    """Whether a normalized absolute path is one of `directories`, or below one."""
    while path and path not in directories:
        path = path.rpartition("/")[0]
    return bool(path)


def _resolve(root: Path, path: str) -> str:
    return str(root).rstrip("/") + real_path(root, path)


def real_path(root: Path, path: str, hidden: Collection[str] = ()) -> str:
    """Like `resolve`, but return the path in the container. Symlinks within the `hidden` paths are not followed."""
    pending = [part for part in reversed(path.split("/")) if part not in ("", ".")]
    top, at = str(root).rstrip("/"), list[str]()
    links = 0
    while pending:
        part = pending.pop()
        if part == "..":
            del at[-1:]
            continue
        here = "/".join((top, *at, part))
        try:
            is_link = not is_within(here[len(top) :], hidden) and stat.S_ISLNK(os.lstat(here).st_mode)
        except FileNotFoundError, NotADirectoryError:
            is_link = False
        if not is_link:
            at.append(part)
            continue
        links += 1
        if links > _MAX_LINKS:
            raise OSError(40, os.strerror(40), path)
        target = os.readlink(here)
        if target.startswith("/"):
            at.clear()
        pending.extend(part for part in reversed(target.split("/")) if part not in ("", "."))
    return "/" + "/".join(at)


def read_text(root: Path, path: str) -> str:
    """Read a text file in a `root` that may be in use. Returns "" if it is missing or not a regular file.

    Raises BadContainer if it is too large, and OSError if its existence cannot be determined.
    """
    try:
        found = mounts.open_inside(root, path, os.O_PATH)
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return ""
    try:
        if not stat.S_ISREG(os.fstat(found).st_mode):
            return ""
        with open(f"/proc/self/fd/{found}", "rb") as file:
            data = file.read(LARGEST_TEXT + 1)
    finally:
        os.close(found)
    if len(data) > LARGEST_TEXT:
        raise BadContainer(f"{path} in the container is larger than {LARGEST_TEXT >> 20}MiB")
    return data.decode(errors="replace")
