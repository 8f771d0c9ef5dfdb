"""Opens the directories that a release before 0.7.0 has left in the middle of a move. Blocks.

Such a move overwrote the copy, and kept its earlier state in `fallback/`. All functions raise OSError, Unreadable.
"""

import shutil
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.durable_files import sync_directory
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.worker.volumes.transfer import incoming, journal


def exists(directory: Path) -> bool:
    """Whether the copy in `directory` needs `convert`."""
    return any(path_checks.matching(directory, "fallback*"))


def convert(directory: Path) -> None:
    """Make the earlier state the copy again, and the move's data its duplicate. It can be repeated after a crash."""
    saved, duplicate = directory / "fallback", directory / incoming.NAME
    if path_checks.exists(saved / "_data"):
        epoch, serial = journal.state(directory)
        if path_checks.exists(directory / "_data"):
            incoming.discard(directory)
            duplicate.mkdir()
            _rename(directory / "_data", duplicate / "_data")
        if path_checks.exists(duplicate / "_data") and not path_checks.exists(duplicate / "volume.json"):
            incoming.write_record(directory, serial if serial > MOVE_SERIALS else 0)
        journal.record(directory, epoch, 0)
        _rename(saved / "_data", directory / "_data")
    if path_checks.exists(saved):
        journal.record(directory, *journal.state(saved))
    discard(directory)


def discard(directory: Path) -> None:
    """Delete the earlier state, and what a crash has left of one."""
    for leftover in path_checks.matching(directory, "fallback.*"):
        shutil.rmtree(leftover)
    if path_checks.exists(directory / "fallback"):
        _rename(directory / "fallback", directory / "fallback.old")
        shutil.rmtree(directory / "fallback.old")


def _rename(old: Path, new: Path) -> None:
    old.rename(new)
    for parent in {old.parent, new.parent}:
        sync_directory(parent)
