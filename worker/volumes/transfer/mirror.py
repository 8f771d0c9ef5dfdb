"""Keeps a local directory, the snapshot, like a volume. Blocks.

Where the file system has reflinks (XFS, btrfs), a changed file is cloned: that reads nothing, and shares its disk
space. Elsewhere it is read, and the blocks that differ are written. A snapshot is never synced: it does not outlive
its process.
"""

import errno
import fcntl
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from flota.specs.volumes.room import Size
from flota.worker.volumes import space
from flota.worker.volumes.transfer import frames, tree
from flota.worker.volumes.transfer.applier import Applier
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import Entry, Hashes, Index, packed

# ioctl_ficlone(2), and how it says that these two files cannot share extents.
_FICLONE = 0x40049409
_NO_REFLINK = (errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOTTY)
_PROBE_BYTES = 4096


def _clone(source: int, target: int) -> bool:
    """Give `target` the content of `source`. If that is not possible, it is empty afterwards."""
    os.ftruncate(target, 0)
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError as error:
        if error.errno not in _NO_REFLINK:
            raise
        os.ftruncate(target, 0)
        return False
    return True


def has_reflinks(directory: Path) -> bool:
    """Whether files in the directory can be cloned. Raises OSError."""
    with tempfile.TemporaryFile(dir=directory) as source, tempfile.TemporaryFile(dir=directory) as target:
        os.write(source.fileno(), bytes(_PROBE_BYTES))
        return _clone(source.fileno(), target.fileno())


class _CloningDiffer(Differ):
    """The entry of a cloned file has no blocks. One that has is of a file that could not be cloned."""

    def __init__(self, root: Path, index: Index, applier: Applier) -> None:
        super().__init__(root, index)
        self._applier = applier

    def _compare_file(
        self, path: str, file: int, status: os.stat_result, old: Entry | None, new: Entry
    ) -> Iterator[Change]:
        if old is not None and old.blocks:
            yield from super()._compare_file(path, file, status, old, new)
            return
        yield Change(frames.CREATE if old is None else frames.PATCH, path, new.modified, new.attributes)
        hashes: Hashes = {}
        if not _clone(file, self._applier.open_file):
            yield from self._content(file, status, None, hashes)
        self.index.put(path, Entry(new.attributes, new.modified, packed(hashes), new.stamp))
        yield Change(frames.CLOSE)


class Mirror:
    """`snapshot` is created, or is empty. Methods raise TransferError, OSError; then it is of no further use."""

    def __init__(self, source: Path, snapshot: Path, what: str = "the local snapshot") -> None:
        snapshot.mkdir(0o700, parents=True, exist_ok=True)
        self.clones = has_reflinks(snapshot) and source.stat().st_dev == snapshot.stat().st_dev
        self._source = source
        self._applier = Applier(snapshot, Index())
        index = Index(self._applier.index.seed)
        self._differ = _CloningDiffer(source, index, self._applier) if self.clones else Differ(source, index)
        self._meter = space.Meter(snapshot, what)

    def needed(self) -> Size:
        """The disk space that the first pass takes."""
        size, files = tree.measure(self._source)
        return Size(0 if self.clones else size, files)

    def run(self, settle: bool) -> None:
        """One pass. If the source is still meanwhile, the snapshot has its state after `finish`."""
        for change in self._differ.changes(settle):
            self._meter.charge(change)
            self._applier.apply(change)

    def finish(self) -> None:
        """The part of a pass that does not read the source."""
        self._applier.finish()

    def close(self) -> None:
        """Release the descriptors."""
        self._applier.close()
