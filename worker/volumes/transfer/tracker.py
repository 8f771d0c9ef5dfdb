"""Selects the paths that a pass must visit, from the changes that the kernel has reported since the previous pass.

Events name inodes, so the tracker remembers the inode of every path that a pass has visited. It selects:
- every hard link to a changed inode, because the differ detects hard links only among the paths of one pass;
- everything below a directory entry that was created, removed or renamed, as it was before and as it is now;
- the directories that lead to those paths.

The first pass visits all paths. So does a pass after events were lost, and every pass over a tree with mounts in it.
"""

import os
import stat
from collections.abc import Iterable, Iterator

from flota.worker.volumes.transfer import tree
from flota.worker.volumes.transfer.fanotify import Changes, Watch
from flota.worker.volumes.transfer.tree import ROOT, Visit


class Tracker:
    """For each pass call `select`, `walk` and `forget`, in that order. Finally call `close`. Raises OSError."""

    def __init__(self, root: int) -> None:
        self._device = os.fstat(root).st_dev
        self._watch = Watch(root)
        # Directory path → entry name → inode number.
        self._entries: dict[str, dict[str, int]] = {}
        self._paths: dict[int, list[str]] = {}
        self._has_mounts = False
        self._pending: set[int] = set()
        # The names that the current pass visits in each directory. None means all paths.
        self._selection: dict[str, set[str]] | None = None
        # The directories that the current pass found to be replaced by files.
        self._replaced: list[str] = []

    def close(self) -> None:
        """Stop watching."""
        self._watch.close()

    def revisit(self, inodes: Iterable[int]) -> None:
        """Select these inodes in the next pass."""
        self._pending.update(inodes)

    def revisit_paths(self, paths: Iterable[str]) -> None:
        """Select these paths in the next pass."""
        self._pending.update(inode for path in paths if (inode := self._inode(path)) is not None)

    def select(self, root: int) -> set[str] | None:
        """Return the paths that this pass must visit, or remove if they are gone. None means all paths."""
        changes, pending, self._pending = self._watch.take(), self._pending, set()
        status = os.fstat(root)
        has_same_root = status.st_dev == self._device and self._paths.get(status.st_ino) == [ROOT]
        if changes is None or not has_same_root or self._has_mounts:
            self._entries, self._paths, self._selection = {}, {}, None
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
        below = {path for top in (*missing, *replaced) for path in self._known_below(top)}
        for path in missing | below:
            self._unlink(path)
        for path in (*missing, *below, *replaced):
            self._entries.pop(path, None)
        return below

    def _affected(self, root: int, changes: Changes) -> set[str]:
        tops = {_join(parent, name) for inode, name in changes.entries for parent in self._paths.get(inode, ())}
        selected = tops | {path for top in tops for path in self._known_below(top)}
        inodes = changes.inodes | {inode for path in selected if (inode := self._inode(path)) is not None}
        leading = _by_directory(tops)

        def names_in(directory: str) -> set[str] | None:
            return None if any(path in tops for path in _lineage(directory)) else leading.get(directory, set())

        for path, _, _, status in tree.walk(root, names_in):
            selected.add(path)
            inodes.add(status.st_ino)
        return selected | {path for inode in inodes for path in self._paths.get(inode, ())}

    def _record(self, path: str, status: os.stat_result) -> None:
        if status.st_dev != self._device:
            self._has_mounts = True
        if stat.S_ISDIR(status.st_mode):
            self._entries.setdefault(path, {})
        elif path in self._entries:
            self._replaced.append(path)
        if path == ROOT:
            self._paths[status.st_ino] = [ROOT]
            return
        directory, name = _split(path)
        if (known := self._entries[directory].get(name)) != status.st_ino:
            if known is not None:
                self._unlink(path)
            self._entries[directory][name] = status.st_ino
            self._paths.setdefault(status.st_ino, []).append(path)

    def _unlink(self, path: str) -> None:
        directory, name = _split(path)
        if (inode := self._entries.get(directory, {}).pop(name, None)) is None:
            return
        self._paths[inode].remove(path)
        if self._paths[inode]:
            # Revisit the inode, because its other names may be recorded as hard links to the removed path.
            self._pending.add(inode)
        else:
            del self._paths[inode]

    def _inode(self, path: str) -> int | None:
        directory, name = _split(path)
        return self._entries.get(directory, {}).get(name)

    def _known_below(self, top: str) -> Iterator[str]:
        directories = [top]
        while directories:
            directory = directories.pop()
            paths = [_join(directory, name) for name in self._entries.get(directory, ())]
            yield from paths
            directories += paths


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
