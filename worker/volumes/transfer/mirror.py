"""Mirrors a volume into a local directory, the snapshot. Blocks.

If the file system has reflinks (XFS, btrfs), a changed file is cloned, which reads nothing and shares its disk space.
Otherwise the file is read, and the blocks that differ are written. No snapshot is used after a crash.
"""

import errno
import fcntl
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from flota.specs.volumes.free_space import Size
from flota.worker.volumes import space
from flota.worker.volumes.transfer import attributes, frames, tree
from flota.worker.volumes.transfer.applier import Applier
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import CHUNK, Entry, Hashes, Index, packed
from flota.worker.volumes.transfer.tracker import Tracker

# ioctl_ficlone(2), and its errors for two files that cannot share extents.
_FICLONE = 0x40049409
_NO_REFLINK = (errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOTTY)
_PROBE_BYTES = 4096
# The file beside a snapshot in which its helper leaves the index. No volume has this name.
INDEX = ".index"


def clone_file(source: int, target: int) -> bool:
    """Clone `source` into `target`, and return whether it worked. If not, `target` is left empty."""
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
        return clone_file(source.fileno(), target.fileno())


def _is_large_and_untrusted(entry: Entry) -> bool:
    return not entry.stamp and attributes.type_and_size(entry.attributes)[1] >= CHUNK


class _CloningDiffer(Differ):
    """A Differ that clones files. Only the index entries of files that could not be cloned have block hashes."""

    def __init__(self, root: Path, index: Index, applier: Applier) -> None:
        super().__init__(root, index, with_list=True)
        self._applier = applier

    def _compare_file(
        self, path: str, file: int, status: os.stat_result, old: Entry | None, new: Entry
    ) -> Iterator[Change]:
        if old is not None and old.blocks:
            yield from super()._compare_file(path, file, status, old, new)
            return
        yield Change(frames.CREATE if old is None else frames.PATCH, path, new.modified, new.attributes)
        hashes: Hashes = {}
        if not clone_file(file, self._applier.open_file):
            yield from self._content(file, status, None, hashes)
        self.index.put(path, Entry(new.attributes, new.modified, packed(hashes), new.stamp))
        yield Change(frames.CLOSE)


class Mirror:
    """Mirrors `source` into `snapshot`, which is new or empty, or has the `index` of an earlier Mirror.

    After a TransferError or OSError the mirror is unusable.
    """

    def __init__(
        self, source: Path, snapshot: Path, what: str = "the local snapshot", index: Index | None = None
    ) -> None:
        snapshot.mkdir(0o700, parents=True, exist_ok=True)
        self.clones = has_reflinks(snapshot) and source.stat().st_dev == snapshot.stat().st_dev
        self._source = source
        self.index = index = index or Index()
        self._applier = Applier(snapshot, index, reads_back=False)
        self._differ = (
            _CloningDiffer(source, index, self._applier) if self.clones else Differ(source, index, with_list=True)
        )
        self._meter = space.Meter(snapshot, what)

    def needed(self) -> Size:
        """The disk space that the first pass takes."""
        size, files = tree.measure(self._source)
        return Size(0 if self.clones else size, files)

    @property
    def files(self) -> int:
        """The number of paths in the snapshot."""
        return len(self.index.entries)

    @property
    def is_tracking(self) -> bool:
        """Whether passes may skip the paths for which the kernel has reported no change."""
        return self._differ.tracker is not None

    def start_tracking(self) -> None:
        """After the next pass, visit only the paths that change. Does nothing where the kernel cannot report them."""
        with suppress(OSError), tree.opened(self._source) as root:
            self._differ.tracker = Tracker(root)

    def revisit(self, inodes: Iterable[int]) -> None:
        """Have the next pass visit these inodes, which may have changed without an event."""
        if self._differ.tracker is not None:
            self._differ.tracker.revisit(inodes)

    def stop_tracking(self) -> None:
        """Have later passes visit all paths again."""
        tracker, self._differ.tracker = self._differ.tracker, None
        if tracker is not None:
            tracker.close()

    def run(self, settle: bool) -> None:
        """Run one pass. If the source does not change meanwhile, the snapshot matches it after `finish`."""
        if settle and self._differ.tracker is not None:
            # Revisit large files now: after this sync their ctimes are trusted, so they need not be read during the
            # freeze.
            entries = self.index.entries.items()
            self._differ.tracker.revisit_paths(path for path, entry in entries if _is_large_and_untrusted(entry))
        for change in self._differ.changes(settle):
            self._meter.charge(change)
            self._applier.apply(change)

    def finish(self) -> None:
        """Complete a pass. This part does not read the source."""
        self._applier.finish()

    def sync(self) -> None:
        """Complete a pass, and sync it to disk."""
        self._applier.sync()

    def close(self) -> None:
        """Release the descriptors."""
        self.stop_tracking()
        self._applier.close()
