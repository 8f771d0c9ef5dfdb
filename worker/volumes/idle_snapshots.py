"""Marks the snapshots that wait for a next backup (backups/kept_snapshots.py), so that any process can delete them.

The mark is an empty file in the snapshot's directory, named after its size. Whoever removes the mark owns the
directory, so a snapshot is never deleted while a backup uses it. All functions block.
"""

import re
from contextlib import suppress
from pathlib import Path

from flota.base.files import path_checks
from flota.specs.volumes.free_space import Size
from flota.worker.runtime.filesystem import mounts

# The start of the names of backups' directories in STATE/volumes.
PREFIX = ".backup-"
_MARKS = ".idle-*"
_MARK = re.compile(r"\.idle-([0-9]+)-([0-9]+)")


def offer(directory: Path, size: Size) -> None:
    """Allow others to delete the directory. Raises OSError."""
    (directory / f".idle-{size.bytes}-{size.files}").touch()


def is_offered(directory: Path) -> bool:
    """Whether nobody has claimed the directory since `offer`."""
    return any(path_checks.matching(directory, _MARKS))


def claim(directory: Path) -> bool:
    """Become the owner of an offered directory. Returns False if somebody else has."""
    with suppress(OSError):
        for mark in path_checks.matching(directory, _MARKS):
            mark.unlink()
            return True
    return False


def sizes(place: Path) -> dict[Path, Size]:
    """Return the offered directories of the node. `place` is its STATE/volumes, or a path of flota's own in there."""
    found = {}
    for volumes in (path for path in (place, *place.parents) if path.name == "volumes"):
        with suppress(OSError):
            for mark in path_checks.matching(volumes, f"{PREFIX}*/{_MARKS}"):
                if match := _MARK.fullmatch(mark.name):
                    found[mark.parent] = Size(int(match[1]), int(match[2]))
    return found


def give_way(place: Path) -> bool:
    """Delete the directories of `sizes`, and return whether there were any."""
    claimed = list(filter(claim, sizes(place)))
    for directory in claimed:
        # The worker tries again when it finds the mark gone.
        with suppress(OSError):
            mounts.delete(directory)
    return bool(claimed)
