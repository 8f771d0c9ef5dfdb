"""Preserves a copy's consistent state while a move overwrites the copy with inconsistent passes. Blocks.

`fallback/` in the copy's directory is a second `_data` with its own volume.json, created with reflinks if possible. It
exists only when it is complete. Each step can be repeated after a crash. All functions raise OSError, Unreadable.
"""

import os
import shutil
from contextlib import closing
from pathlib import Path

from flota.worker.volumes import space
from flota.worker.volumes.transfer import journal, system, tree
from flota.worker.volumes.transfer.mirror import Mirror

_FALLBACK, _UNFINISHED, _DISCARDED = "fallback", "fallback.part", "fallback.old"
_WHAT = "keeping the copy during the move"


def path(directory: Path) -> Path:
    """Return the directory of the copy's fallback."""
    return directory / _FALLBACK


def exists(directory: Path) -> bool:
    """Whether the copy in `directory` has a fallback."""
    return path(directory).exists()


def data(directory: Path) -> Path:
    """Return the fallback's data, which an interrupted `restore` may already have moved into the copy."""
    saved = path(directory) / "_data"
    return saved if saved.exists() else directory / "_data"


def keep(directory: Path) -> None:
    """Save the copy's state as its fallback, if it is consistent and no fallback exists. Also raises TransferError."""
    epoch, serial = journal.state(directory)
    if exists(directory) or not serial:
        return
    discard(directory)
    unfinished = directory / _UNFINISHED
    try:
        with closing(Mirror(directory / "_data", unfinished / "_data", _WHAT)) as mirror:
            space.require(directory, _WHAT, *mirror.needed())
            mirror.run(settle=False)
            mirror.finish()
        journal.record(unfinished, epoch, serial)
        with tree.opened(unfinished) as descriptor:
            system.sync_file_system(descriptor)
        _rename(unfinished, directory / _FALLBACK)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def restore(directory: Path) -> None:
    """Restore the copy from its fallback, if it has one."""
    fallback = directory / _FALLBACK
    if (fallback / "_data").exists():
        journal.record(directory, journal.state(directory)[0], 0)
        if (directory / "_data").exists():
            _rename(directory / "_data", fallback / "overwritten")
        _rename(fallback / "_data", directory / "_data")
    if fallback.exists():
        journal.record(directory, *journal.state(fallback))
    discard(directory)


def finish_restoring(directory: Path) -> None:
    """Finish a `restore` that was interrupted, before anything is written to the copy."""
    if (directory / _FALLBACK / "overwritten").exists():
        restore(directory)


def discard(directory: Path) -> None:
    """Delete the fallback, and any partial fallback that a crash has left."""
    for name in (_UNFINISHED, _DISCARDED):
        if (directory / name).exists():
            shutil.rmtree(directory / name)
    if exists(directory):
        _rename(directory / _FALLBACK, directory / _DISCARDED)
        shutil.rmtree(directory / _DISCARDED)


def _rename(old: Path, new: Path) -> None:
    old.rename(new)
    for parent in {old.parent, new.parent}:
        with tree.opened(parent) as descriptor:
            os.fsync(descriptor)
