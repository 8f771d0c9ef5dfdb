"""Selects the paths that a pass must visit, from the changes that the kernel has reported since the previous pass.

Events name inodes, so the tracker remembers the inode of every path that a pass has visited. It selects:
- every hard link to a changed inode, because the differ detects hard links only among the paths of one pass;
- everything below a directory entry that was created, removed or renamed, as it was before and as it is now;
- the directories that lead to those paths.

The first pass visits all paths. So does a pass after events were lost, and every pass over a tree with mounts in it.
"""

import os
import sqlite3
import stat
from collections.abc import Iterable, Iterator

from flota.worker.volumes.transfer import tree
from flota.worker.volumes.transfer.fanotify import Changes, Watch
from flota.worker.volumes.transfer.tree import ROOT, Visit

# SQLite's integers are signed. Only files of other file systems have larger inode numbers.
_INODE_BITS = (1 << 63) - 1


class _Inodes:
    """The inode of each path, and the paths of each inode. SQLite needs a sixth of the memory that dicts would."""

    def __init__(self) -> None:
        self._table = sqlite3.connect(":memory:")
        self._table.executescript(
            "PRAGMA journal_mode = OFF;"
            "CREATE TABLE entries (directory, name, inode, PRIMARY KEY (directory, name)) WITHOUT ROWID;"
            "CREATE INDEX by_inode ON entries (inode);"
        )
        # The table has numbers in place of the directories' paths.
        self._numbers: dict[str, int] = {}
        self._directories: list[str] = []

    def close(self) -> None:
        self._table.close()

    def put(self, path: str, inode: int) -> None:
        directory, name = _split(path)
        if (number := self._numbers.setdefault(directory, len(self._directories))) == len(self._directories):
            self._directories.append(directory)
        self._table.execute("REPLACE INTO entries VALUES (?, ?, ?)", (number, os.fsencode(name), inode & _INODE_BITS))

    def remove(self, path: str) -> None:
        self._table.execute("DELETE FROM entries WHERE directory = ? AND name = ?", self._key(path))

    def get(self, path: str) -> int | None:
        rows = self._table.execute("SELECT inode FROM entries WHERE directory = ? AND name = ?", self._key(path))
        return next((inode for (inode,) in rows), None)

    def paths(self, inode: int) -> list[str]:
        rows = self._table.execute("SELECT directory, name FROM entries WHERE inode = ?", (inode & _INODE_BITS,))
        return [_join(self._directories[number], os.fsdecode(name)) for number, name in rows]

    def below(self, top: str) -> Iterator[str]:
        directories = [top]
        while directories:
            if (number := self._numbers.get(directory := directories.pop())) is not None:
                rows = self._table.execute("SELECT name FROM entries WHERE directory = ?", (number,))
                paths = [_join(directory, os.fsdecode(name)) for (name,) in rows]
                yield from paths
                directories += paths

    def _key(self, path: str) -> tuple[int | None, bytes]:
        directory, name = _split(path)
        return self._numbers.get(directory), os.fsencode(name)


class Tracker:
    """For each pass call `select`, `walk` and `forget`, in that order. Finally call `close`. Raises OSError."""

    def __init__(self, root: int) -> None:
        self._device = os.fstat(root).st_dev
        self._watch = Watch(root)
        self._inodes = _Inodes()
        self._has_mounts = False
        self._pending: set[int] = set()
        # The names that the current pass visits in each directory. None means all paths.
        self._selection: dict[str, set[str]] | None = None
        # The paths that the current pass found to be files. They may have replaced directories.
        self._replaced: list[str] = []

    def close(self) -> None:
        """Stop watching."""
        self._watch.close()
        self._inodes.close()

    def revisit(self, inodes: Iterable[int]) -> None:
        """Select these inodes in the next pass."""
        self._pending.update(inodes)

    def revisit_paths(self, paths: Iterable[str]) -> None:
        """Select these paths in the next pass."""
        self._pending.update(inode for path in paths if (inode := self._inodes.get(path)) is not None)

    def select(self, root: int) -> set[str] | None:
        """Return the paths that this pass must visit, or remove if they are gone. None means all paths."""
        changes, pending, self._pending = self._watch.take(), self._pending, set()
        status = os.fstat(root)
        has_same_root = status.st_dev == self._device and self._inodes.get(ROOT) == status.st_ino
        if changes is None or not has_same_root or self._has_mounts:
            self._inodes.close()
            self._inodes, self._selection = _Inodes(), None
            return None
        changes.inodes |= pending
        selected = self._affected(root, changes)
        self._selection = _by_directory(selected)
        return selected | self._selection.keys()

    def walk(self, root: int) -> Iterator[Visit]:
        """Visit the selected paths."""
        selection = self._selection
        for visit in tree.walk(root, lambda path: None if selection is None else selection.get(path, ())):
            self._record(visit[0], visit[3])
            yield visit

    def forget(self, missing: Iterable[str]) -> set[str]:
        """Forget the `missing` paths, which the pass did not find.

        Returns the known paths below them and below directories that became files. Those paths no longer exist either.
        `select` has missed them if their directory was renamed during the pass.
        """
        replaced, self._replaced = self._replaced, []
        missing = set(missing)
        below = {path for top in (*missing, *replaced) for path in self._inodes.below(top)}
        for path in missing | below:
            self._unlink(path)
        return below

    def _affected(self, root: int, changes: Changes) -> set[str]:
        tops = {_join(parent, name) for inode, name in changes.entries for parent in self._inodes.paths(inode)}
        selected = tops | {path for top in tops for path in self._inodes.below(top)}
        inodes = changes.inodes | {inode for path in selected if (inode := self._inodes.get(path)) is not None}
        leading = _by_directory(tops)

        def names_in(directory: str) -> set[str] | None:
            return None if any(path in tops for path in _lineage(directory)) else leading.get(directory, set())

        for path, _, _, status in tree.walk(root, names_in):
            selected.add(path)
            inodes.add(status.st_ino)
        return selected | {path for inode in inodes for path in self._inodes.paths(inode)}

    def _record(self, path: str, status: os.stat_result) -> None:
        if status.st_dev != self._device:
            self._has_mounts = True
        # A pass over all paths begins with none known.
        if self._selection is not None:
            if not stat.S_ISDIR(status.st_mode):
                self._replaced.append(path)
            if self._inodes.get(path) == status.st_ino:
                return
            self._unlink(path)
        self._inodes.put(path, status.st_ino)

    def _unlink(self, path: str) -> None:
        if (inode := self._inodes.get(path)) is not None:
            self._inodes.remove(path)
            # Revisit the inode, because its other names may be recorded as hard links to the removed path.
            self._pending.add(inode)


def _split(path: str) -> tuple[str, str]:
    directory, _, name = path.rpartition("/")
    return directory or ROOT, name


def _join(directory: str, name: str) -> str:
    return name if directory == ROOT else f"{directory}/{name}"


def _lineage(path: str) -> Iterator[str]:
    """The path and its ancestors, without the root."""
    while path != ROOT:
        yield path
        path = _split(path)[0]


def _by_directory(paths: Iterable[str]) -> dict[str, set[str]]:
    """The names that a walk must visit in each directory to reach the paths."""
    names: dict[str, set[str]] = {}
    for path in paths:
        for directory, name in map(_split, _lineage(path)):
            if name in names.setdefault(directory, set()):
                break
            names[directory].add(name)
    return names
