"""Checks of paths that do not take a failing disk for a missing file. They block, and raise OSError.

Since Python 3.14, `Path.exists` and its relatives return False after any error, including EIO. Code that decides about
stored data uses these functions instead, which behave as the methods did before.
"""

import errno
import os
import stat
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)


def exists(path: Path) -> bool:
    """Whether there is a file of any type at `path`, after following symlinks."""
    return _mode(path) != 0


def is_dir(path: Path) -> bool:
    """Whether `path` is a directory, or a symlink to one."""
    return stat.S_ISDIR(_mode(path))


def is_symlink(path: Path) -> bool:
    """Whether `path` itself is a symlink."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False))


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    """Return the file's type and permissions, or 0 if it is missing."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    except ValueError:
        # No file's name has a null byte.
        pass
    return 0
