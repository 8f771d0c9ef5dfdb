"""Finds the changes that bring a copy to the state of a tree, given an index of the copy's content.

A file is read only if its inode, size or ctime has changed, or if its ctime could not be trusted at the last read.
A write to a mapped page that is already dirty changes no timestamp. After a file system sync every page is clean, and
the next write sets the ctime. So only a ctime from before the last sync is trusted. It must precede the sync by
`_MARGIN_NS`, because a write sets the ctime when it starts, from a coarse clock.
"""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.complete_io import DISK_ERRORS, read_at
from flota.base.files.descriptors import Closing
from flota.base.wall_time import wall_time_ns
from flota.worker.volumes.transfer import attributes, frames, system, tree
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK, CHUNK, Entry, Hashes, Index, packed, unpacked
from flota.worker.volumes.transfer.tracker import Tracker

_MARGIN_NS = 2_000_000_000
_READ = os.O_RDONLY | os.O_CLOEXEC | os.O_NOATIME


class Differ:
    """Computes changes. `index` is updated as they are yielded, so it is invalid after a partly applied pass."""

    def __init__(self, root: Path, index: Index, *, with_list: bool = False) -> None:
        """`with_list` includes the file `tree.list_of(root)`."""
        self._with_list = with_list
        self.index = index
        # With a tracker, a pass visits only the paths that may have changed.
        self.tracker: Tracker | None = None
        # Progress counters of the current pass.
        self.seen_bytes = self.seen_files = 0
        self._root = root
        self._trusted_before = 0
        # How far the current file has been read.
        self._offset = 0

    def changes(self, settle: bool) -> Iterator[Change]:
        """Yield the changes of one pass. With `settle`, sync the file system first, so that later passes can skip more.

        If the tree does not change meanwhile, the changes reproduce it exactly. Raises TransferError, OSError.
        """
        sent_directories: set[str] = set()
        for change in self._changes(settle):
            if change.kind == frames.PUT and stat.S_ISDIR(attributes.type_and_size(change.data)[0]):
                sent_directories.add(change.path)
            elif change.kind in (frames.PUT, frames.CREATE):
                # Resend the parent's mtime, because recreating an entry changes it only in the copy.
                directory = change.path.rpartition("/")[0] or tree.ROOT
                if directory not in sent_directories:
                    sent_directories.add(directory)
                    entry = self.index.entries[directory]
                    yield Change(frames.PUT, directory, entry.modified, entry.attributes)
            yield change

    def _changes(self, settle: bool) -> Iterator[Change]:
        entries = self.index.entries
        self.seen_bytes = self.seen_files = 0
        first_paths: dict[tuple[int, int], str] = {}
        # Paths that get a new inode in this pass. Their other hard links must be recreated.
        made: set[str] = set()
        with tree.opened(self._root) as root:
            if settle and not system.is_in_memory(root):
                began = wall_time_ns()
                system.sync_file_system(root)
                self._trusted_before = began - _MARGIN_NS
            selected = self.tracker.select(root) if self.tracker is not None else None
            # For many paths, a dict takes half the memory of a set.
            unseen = dict.fromkeys(entries if selected is None else (path for path in selected if path in entries))
            if tree.LIST in entries:
                unseen[tree.LIST] = None
            for path, parent, name, status in self._visits(root):
                self.seen_files += 1
                is_linked = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
                if is_linked and (first := first_paths.get((status.st_dev, status.st_ino))):
                    link = Entry(attributes.hard_link(first), 0)
                    if entries.get(path) != link or first in made:
                        self.index.put(path, link)
                        yield Change(frames.PUT, path, 0, link.attributes)
                elif entries.stamp(path) == _stamp(status):
                    self.seen_bytes += status.st_blocks * 512
                elif (pinned := _pin(parent, name, status)) is None:
                    continue
                else:
                    try:
                        yield from self._compare(path, *pinned, entries.get(path), made)
                    except OSError as error:
                        tree.raise_if_unreadable(error, path, self._offset)
                        raise
                    finally:
                        os.close(pinned[0])
                if is_linked:
                    first_paths.setdefault((status.st_dev, status.st_ino), path)
                unseen.pop(path, None)
        missing = set(unseen)
        if self.tracker is not None:
            missing |= self.tracker.forget(missing)
        for path in sorted(missing, reverse=True):
            self.index.remove(path)
            yield Change(frames.REMOVE, path)

    def _visits(self, root: int) -> Iterator[tree.Visit]:
        for visit in tree.walk(root) if self.tracker is None else self.tracker.walk(root):
            yield visit
            if visit[0] == tree.ROOT and self._with_list and path_checks.is_file(file := tree.list_of(self._root)):
                with tree.opened(file.parent) as parent:
                    yield tree.LIST, parent, file.name, file.lstat()

    def _compare(
        self, path: str, pinned: int, status: os.stat_result, old: Entry | None, made: set[str]
    ) -> Iterator[Change]:
        self._offset = 0
        stamp = _stamp(status) if status.st_ctime_ns < self._trusted_before else 0
        if stat.S_ISREG(status.st_mode):
            with Closing(os.open(tree.path_of(pinned), _READ)) as file:
                new = Entry(attributes.read(file, status), status.st_mtime_ns, b"", stamp)
                is_file = old is not None and attributes.type_and_size(old.attributes)[0] == stat.S_IFREG
                if not is_file:
                    made.add(path)
                yield from self._compare_file(path, file, status, old if is_file else None, new)
            return
        target = os.readlink(b"", dir_fd=pinned) if stat.S_ISLNK(status.st_mode) else b""
        new = Entry(attributes.read(tree.path_of(pinned), status, target), status.st_mtime_ns, b"", stamp)
        self.index.put(path, new)
        self.seen_bytes += status.st_blocks * 512
        if old is None or old[:2] != new[:2]:
            made.add(path)
            yield Change(frames.PUT, path, new.modified, new.attributes)

    def _compare_file(
        self, path: str, file: int, status: os.stat_result, old: Entry | None, new: Entry
    ) -> Iterator[Change]:
        opening = Change(frames.CREATE if old is None else frames.PATCH, path, new.modified, new.attributes)
        is_open = old is None or old[:2] != new[:2]
        if is_open:
            yield opening
        hashes: Hashes = {}
        for change in self._content(file, status, old, hashes):
            if not is_open:
                is_open = True
                yield opening
            yield change
        self.index.put(path, Entry(new.attributes, new.modified, packed(hashes), new.stamp))
        if is_open:
            yield Change(frames.CLOSE)

    def _content(self, file: int, status: os.stat_result, old: Entry | None, hashes: Hashes) -> Iterator[Change]:
        """Yield the blocks that differ from `old`, and fill `hashes`."""
        size = status.st_size
        known, old_size = (unpacked(old.blocks), attributes.type_and_size(old.attributes)[1]) if old else ({}, 0)
        has_holes = status.st_blocks * 512 < size or (size > BLOCK and tree.seek(file, 0, os.SEEK_HOLE, size) < size)
        kind = frames.SPARSE_DATA if has_holes else frames.DATA
        offset = 0
        while offset < size:
            if has_holes:
                offset = tree.seek(file, offset, os.SEEK_DATA, size)
                if offset >= size:
                    break
                offset -= offset % CHUNK
            length = min(CHUNK, size - offset)
            # Pad the data, because the file may have been truncated meanwhile.
            data = read_at(file, length, offset).ljust(length, b"\0")
            now = hashes[offset // CHUNK] = self.index.hashes_of(data)
            before = known.pop(offset // CHUNK, [])
            # Zeros that are allocated in the source are also allocated in the copy, because databases rely on that.
            new_from = len(now) if has_holes or offset + length <= old_size else max(0, old_size - offset) // BLOCK
            if now != before:
                for first, end in _differing(now, before, new_from):
                    yield Change(kind, "", offset + first * BLOCK, data[first * BLOCK : end * BLOCK])
            self.seen_bytes += length
            self._offset = offset = offset + CHUNK
        for number in known:
            if number * CHUNK < size:
                yield Change(frames.HOLE, "", number * CHUNK)


class _Scanner(Differ):
    def _compare_file(
        self, path: str, file: int, status: os.stat_result, old: Entry | None, new: Entry
    ) -> Iterator[Change]:
        try:
            yield from super()._compare_file(path, file, status, old, new)
        except OSError as error:
            if error.errno not in DISK_ERRORS:
                raise
            self.index.put(path, Entry(attributes.DAMAGED, 0))


def scan(root: Path, seed: int | None = None, *, with_list: bool = False) -> Index:
    """Build the index of an unchanging copy by reading all of it. Raises TransferError, OSError.

    A file with a bad block gets an entry that equals no file, so that the next pass replaces it.
    """
    differ = _Scanner(root, Index(seed), with_list=with_list)
    for _ in differ.changes(settle=False):
        pass
    return differ.index


def _stamp(status: os.stat_result) -> int:
    return hash((status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns)) or 1


def _pin(parent: int, name: str, listed: os.stat_result) -> tuple[int, os.stat_result] | None:
    """Open an entry with O_PATH and stat it; None if it is gone, or its type has changed since it was listed."""
    try:
        pinned = tree.pin(parent, name)
    except FileNotFoundError:
        return None
    status = os.fstat(pinned)
    if stat.S_IFMT(status.st_mode) == stat.S_IFMT(listed.st_mode):
        return pinned, status
    os.close(pinned)
    return None


def _differing(now: list[int], before: list[int], new_from: int) -> Iterator[tuple[int, int]]:
    """Ranges of blocks whose hashes differ, or that are at `new_from` and beyond."""
    before = before + [0] * (len(now) - len(before))
    first = None
    for at, one in enumerate(now):
        if at >= new_from or one != before[at]:
            first = at if first is None else first
        elif first is not None:
            yield first, at
            first = None
    if first is not None:
        yield first, len(now)
