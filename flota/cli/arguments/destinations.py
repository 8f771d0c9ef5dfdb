"""Checks the files that commands write."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from flota.terminal.failures import CommandFailed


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


@contextmanager
def atomic_file(path: str) -> Iterator[BinaryIO]:
    """A file with mode 600 that is created only if the block succeeds. Raises CommandFailed."""
    check_replaceable(Path(path))
    unfinished = Path(f"{path}.unfinished")
    try:
        # An existing file would keep its mode.
        unfinished.unlink(missing_ok=True)
        with open(unfinished, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        unfinished.rename(path)
    except OSError as error:
        raise CommandFailed(f"cannot write {path}: {error.strerror}") from None
    finally:
        unfinished.unlink(missing_ok=True)
