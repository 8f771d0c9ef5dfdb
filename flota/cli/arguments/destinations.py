"""Checks the files that commands write."""

import stat
from pathlib import Path

from flota.cli.failures import CommandFailed


def check_replaceable(path: Path) -> None:
    """Raise CommandFailed if renaming a finished file to `path` would destroy a device, a pipe or a socket."""
    try:
        mode = path.stat().st_mode
    except OSError:
        # The file is new, or the write will report the error.
        return
    # /dev/stdout looks like a regular file while it is redirected to one.
    is_regular = stat.S_ISREG(mode) and path.absolute().parent != Path("/dev")
    if not is_regular and not stat.S_ISDIR(mode):
        raise CommandFailed(f"cannot write {path}: it is a device, a pipe or a socket; name a regular file")
