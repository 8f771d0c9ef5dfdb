"""Imports a directory with the transfer engine. All functions block, and raise TransferError, OSError.

A first import fills a new directory, which the worker renames when it is complete. A repeated import writes its changes
to a journal before it touches the volume, so that an interruption leaves either state and no mixture.

The top directory is written last and apart from the others, because it keeps the volume's own marks.
"""

import copy
import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from flota.base.durable_files import sync_directory
from flota.worker.volumes import import_records, space, storage_markers
from flota.worker.volumes.data import changes, progress, saved_index
from flota.worker.volumes.data.saved_index import DirectoryIndex
from flota.worker.volumes.transfer import attributes, frames, tree
from flota.worker.volumes.transfer.applier import Applier
from flota.worker.volumes.transfer.differ import Differ, scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import Entry, Index
from flota.worker.volumes.transfer.tree import ROOT, TransferError

_WHAT = "the import"
_BUFFER = 1 << 20
_CONTENT = (frames.DATA, frames.SPARSE_DATA)


@dataclass
class Totals:
    """The fields of an ImportResult that the copy determines."""

    bytes: int = 0
    files: int = 0
    written_bytes: int = 0
    source_changed: bool = False


def resolve(source: str, volumes: Path, name: str) -> Path:
    """Return the source without symbolic links, if it is a directory that can be imported into the volume `name`."""
    try:
        path = Path(source).resolve(strict=True)
    except (OSError, RuntimeError) as error:
        raise TransferError(f"cannot read {source}: {getattr(error, 'strerror', 'a loop of links')}") from None
    if not path.is_dir():
        raise TransferError(f"{source} is no directory: pass an archive from the machine of the command")
    if volumes.resolve().is_relative_to(path) or path.is_relative_to((volumes / name).resolve()):
        raise TransferError(f"{source} overlaps the directory of volume {name}: name a directory outside it")
    return path


def copy_all(source: Path, directory: Path) -> Totals:
    """Copy `source` into a new volume directory. Its `_data` must be empty. Memory grows only with the directories."""
    data, totals, began = directory / "_data", Totals(), changes.now()
    size, files = tree.measure(source)
    space.require(data, _WHAT, size, files)
    (directory / import_records.FOLDER).mkdir()
    seed = secrets.randbits(63)
    with open(directory / import_records.INDEX, "wb", _BUFFER) as file:
        saved = saved_index.Writer(file, seed)
        differ = Differ(source, DirectoryIndex(seed, saved.add))
        with _reporting(differ, size, files):
            _apply(_metered(differ, data, totals), data, DirectoryIndex(seed), differ.index)
        saved.finish()
    import_records.write(directory, str(source))
    totals.source_changed = changes.has_changed(source, began)
    return totals


class Repeat:
    """A repeated import into the volume in `directory`: call `stage`, and then `commit` with the volume's lock."""

    def __init__(self, source: Path, directory: Path, work: Path) -> None:
        self._source, self._directory = source, directory
        self._journal, self._index = work / "journal", work / "index"
        self._before = saved_index.load(directory / import_records.INDEX) or scan(directory / "_data")
        self._after = copy.copy(self._before)
        self._after.entries = dict(self._before.entries)

    def stage(self) -> Totals:
        """Write the changes and the new index to the work directory. The volume stays as it is."""
        totals, began = Totals(), changes.now()
        differ = Differ(self._source, self._after)
        new_bytes = new_files = 0
        with open(self._journal, "wb", _BUFFER) as file, _reporting(differ, 0, len(self._before.entries)):
            for change in _metered(differ, self._journal.parent, totals):
                saved_index.write_frame(file, change)
                cost = space.cost(change)
                new_bytes += cost.bytes
                new_files += cost.files
            root = self._after.entries[ROOT]
            saved_index.write_frame(file, Change(frames.PUT, ROOT, root.modified, root.attributes))
            saved_index.write_frame(file, Change(frames.END))
            file.flush()
            os.fsync(file.fileno())
        totals.source_changed = changes.has_changed(self._source, began)
        with open(self._index, "wb", _BUFFER) as file:
            saved = saved_index.Writer(file, self._after.seed)
            for path, entry in self._after.entries.items():
                saved.add(path, entry)
            saved.finish()
        space.require(self._directory, _WHAT, new_bytes, new_files)
        return totals

    def commit(self) -> None:
        """Apply the staged changes. After a failure, `finish_interrupted` applies them again."""
        directory = self._directory
        self._journal.rename(directory / import_records.JOURNAL)
        sync_directory(directory / import_records.FOLDER)
        _apply(_journalled(directory), directory / "_data", self._before, self._after)
        self._index.rename(directory / import_records.INDEX)
        _conclude(directory, str(self._source))


def finish_interrupted(directory: Path) -> None:
    """Apply the journal of a repeated import again."""
    record = import_records.read(directory)
    _apply(_journalled(directory), directory / "_data", Index(), None)
    # Without an index, the next import compares the content of all files.
    (directory / import_records.INDEX).write_bytes(b"")
    _conclude(directory, record.source if record is not None else "")


def _conclude(directory: Path, source: str) -> None:
    import_records.write(directory, source)
    (directory / import_records.JOURNAL).unlink()
    sync_directory(directory / import_records.FOLDER)


def _journalled(directory: Path) -> Iterator[Change]:
    with open(directory / import_records.JOURNAL, "rb", _BUFFER) as file:
        while (change := frames.read(file)).kind != frames.END:
            yield change


@contextmanager
def _reporting(differ: Differ, size: int, files: int) -> Iterator[None]:
    def counters() -> dict[str, int]:
        return {"bytes": differ.seen_bytes, "files": differ.seen_files, "total_bytes": size, "total_files": files}

    with progress.reported(counters):
        yield


def _metered(differ: Differ, place: Path, totals: Totals) -> Iterator[Change]:
    """Yield the changes of a pass while they fit on the disk of `place`, and count them in `totals`."""
    meter = space.Meter(place, _WHAT)
    for change in differ.changes(settle=True):
        meter.charge(change)
        if change.kind in _CONTENT:
            totals.written_bytes += len(change.data)
        yield change
    totals.bytes, totals.files = differ.seen_bytes, differ.seen_files


def _apply(pass_: Iterable[Change], data: Path, index: Index, expected: Index | None) -> None:
    """Apply a pass to `data`, which `index` describes, and sync it. What is read back must match `expected`."""
    index.remove(ROOT)
    root = Change(frames.PUT)
    with closing(Applier(data, index)) as applier:
        for change in pass_:
            if change.path == ROOT:
                root = change
            else:
                applier.apply(change)
        applier.sync()
    index.put(ROOT, Entry(root.data, root.number))
    if expected is not None and index.digest != expected.digest:
        raise TransferError("the imported files differ from their source: the disk may lack a feature, or be faulty")
    _write_root(data, root)


def _write_root(data: Path, change: Change) -> None:
    """Give the top directory the source's attributes. Another volume's marks do not replace this one's."""
    wanted = attributes.unpack(change.data)
    with tree.opened(data) as root:
        present = attributes.unpack(attributes.read(root, os.fstat(root))).extended
        extended = {name: value for name, value in wanted.extended.items() if not storage_markers.is_own(name)}
        extended |= {name: value for name, value in present.items() if storage_markers.is_own(name)}
        wanted = wanted._replace(extended=extended)
        attributes.write(root, wanted, change.number)
        if attributes.unpack(attributes.read(root, os.fstat(root))) != wanted:
            raise TransferError("the volume's top directory did not take the attributes of the source")
        os.fsync(root)
