"""Unix sockets that only root may use, whatever the umask, because they give full control.

Sockets for users are also open to a group, if an admin has created it.
"""

import grp
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

GROUP = "flota"


@contextmanager
def root_only() -> Iterator[None]:
    """Set the umask so that a socket that is bound within the block is created with mode 0600."""
    before = os.umask(0o177)
    try:
        yield
    finally:
        os.umask(before)


def share(path: Path) -> None:
    """Give the `flota` group access to a socket, if that group exists."""
    try:
        group = grp.getgrnam(GROUP).gr_gid
    except KeyError:
        return
    os.chown(path, -1, group)
    path.chmod(0o660)
