"""Lets a repeated import clone its large changed files, where the file system has reflinks. Blocks.

A clone reads nothing. It is made in a folder beside the journal, whose CLONE frame names it, so that an interrupted
import can be applied again without its source. Functions raise TransferError, OSError.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from flota.base.files.complete_io import read_at, write_at
from flota.worker.volumes.transfer import attributes, frames
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import CHUNK, Entry, Index
from flota.worker.volumes.transfer.mirror import clone_file
from flota.worker.volumes.transfer.tree import TransferError


class StagingDiffer(Differ):
    """A Differ that clones files into `folder`, until the file system refuses that."""

    def __init__(self, root: Path, index: Index, folder: Path, *, may_clone: bool) -> None:
        super().__init__(root, index)
        self.cloned = 0
        self._folder = folder
        self._may_clone = may_clone

    def _compare_file(
        self, path: str, file: int, status: os.stat_result, old: Entry | None, new: Entry
    ) -> Iterator[Change]:
        # A clone is a new inode, which a file's other hard links would not get.
        if not (self._may_clone and status.st_size >= CHUNK and status.st_nlink == 1 and self._stage(file)):
            yield from super()._compare_file(path, file, status, old, new)
            return
        yield Change(frames.CREATE, path, new.modified, new.attributes)
        yield Change(frames.CLONE, "", self.cloned)
        self.cloned += 1
        self.seen_bytes += status.st_size
        self.index.put(path, _unread(new.modified, new.stamp))
        yield Change(frames.CLOSE)

    def _stage(self, file: int) -> bool:
        self._folder.mkdir(exist_ok=True)
        with open(self._folder / str(self.cloned), "wb", 0) as staged:
            self._may_clone = clone_file(file, staged.fileno())
            if self._may_clone:
                os.fsync(staged.fileno())
        return self._may_clone


def _unread(modified: int, stamp: int = 0) -> Entry:
    """Return the entry of a file without block hashes. It equals no file, so a later change replaces the whole file."""
    return Entry(attributes.DAMAGED, modified, b"", stamp)


def fill(target: int, staged: Path) -> None:
    """Give the file `target` the content of a staged clone."""
    with open(staged, "rb", 0) as file:
        if clone_file(file.fileno(), target):
            return
        # Btrfs refuses a clone into a directory with another copy-on-write setting.
        for offset in range(0, os.fstat(file.fileno()).st_size, CHUNK):
            write_at(target, read_at(file.fileno(), CHUNK, offset), offset)


def note_cloned(index: Index, opening: Change) -> None:
    """Check the attributes of the clone that the frame `opening` has created, and record it as the differ has."""
    if index.entries[opening.path].attributes != opening.data:
        raise TransferError(f"{opening.path[:200]!r} did not take the attributes of its source")
    index.put(opening.path, _unread(opening.number))
