"""Writes that survive a power failure. All calls block, and raise OSError."""

import os
from pathlib import Path

from flota.base.files.descriptors import Closing


def write_durably(path: Path, data: bytes, *, temporary: Path | None = None) -> None:
    """Replace a file atomically: after a crash it has either the old or the new content. Only its owner can read it.

    The data is first written to `temporary`, by default PATH.new.
    """
    temporary = temporary or path.with_name(f"{path.name}.new")
    # A leftover file could have other permissions, or be a symbolic link.
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Make the names that were created, renamed or removed in a directory durable."""
    with Closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY)) as descriptor:
        os.fsync(descriptor)
