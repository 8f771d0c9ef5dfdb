"""Records the predecessors of a restored volume, so that the backups of all these volumes form one series.

The record is an extended attribute, which moves and copies preserve. It starts with the volume's identity, so it does
not apply to another volume that gets the same storage. Without a record, retention keeps the earlier backups.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from flota.worker.volumes import storage_markers
from flota.worker.volumes.record import Volume

ATTRIBUTE = storage_markers.ATTRIBUTE.replace(".mark", ".origins")
# On ext4, all extended attributes of a file must fit in one block.
_MAX_ORIGINS = 20


def record(directory: Path, volume: Volume, origins: Sequence[str]) -> None:
    """Store `origins`, newest first, for the volume in `directory`. Blocks."""
    with suppress(OSError):
        os.setxattr(_place(directory, volume), ATTRIBUTE, " ".join([volume.created, *origins[:_MAX_ORIGINS]]).encode())


def recorded(directory: Path, volume: Volume) -> list[str]:
    """The origins that `record` has stored for this volume. Blocks."""
    with suppress(OSError):
        identity, *origins = os.getxattr(_place(directory, volume), ATTRIBUTE).decode(errors="replace").split(" ")
        return origins if identity == volume.created else []
    return []


def _place(directory: Path, volume: Volume) -> Path:
    # A volume with driver options never moves, and its storage is not always mounted.
    return directory if volume.options else directory / "_data"
