"""Selects the files that COPY, ADD or a bind mount reads, and computes their digest for the cache.

The copy uses the same selection, so it cannot read files that the digest does not cover. The trees must not change
meanwhile. All functions block, and raise ValueError (for users) or OSError.
"""

import hashlib
import os
import posixpath
import stat
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.fingerprints import content_digest
from flota.specs.dockerfile.patterns import Patterns, has_wildcards, name_pattern
from flota.worker.runtime.filesystem.rootfs_paths import resolve


@dataclass(frozen=True, slots=True)
class Entry:
    """A file within a source, with its relative `name`. `only_parent`: selected only as the parent of another entry."""

    name: str
    status: os.stat_result
    only_parent: bool = False


@dataclass(frozen=True)
class Source:
    """A file or directory at host path `path`.

    The first of `entries` is the source itself, named "". Parents precede their children.
    """

    name: str
    path: Path
    entries: list[Entry]
    # Whether to extract the source if it is an archive.
    unpack: bool = False

    def path_of(self, entry: Entry) -> str:
        """Return the entry's host path."""
        return f"{self.path}/{entry.name}" if entry.name else str(self.path)


def absolute(path: str, directory: str = "/") -> str:
    """A normalized path in a root file system; `..` does not lead above the root."""
    return posixpath.normpath("/" + posixpath.join(directory, path).lstrip("/"))


def select(
    root: Path, pattern: str, excludes: Sequence[str] = (), *, parents: bool = False, unpack: bool = False
) -> list[Source]:
    """Return the sources in `root` that a COPY pattern matches. Wildcards may match nothing."""
    excluded = Patterns(excludes)
    wanted = ""
    if parents:
        # Keep the directories after /./, or all directories if the pattern has no /./.
        pattern, wanted = pattern.split("/./", 1) if "/./" in pattern else ("/", pattern)
        wanted = absolute(wanted).lstrip("/")
        if not has_wildcards(whole := absolute(wanted, absolute(pattern))):
            _find(root, whole)
    if not has_wildcards(pattern):
        return [source(root, pattern, excluded, wanted, unpack=unpack)]
    # A directory's content is copied, so exclusions apply to the content and not to the directory's name.
    matches = (
        one
        for one in _matches(root, absolute(pattern))
        if posixpath.basename(one) not in excluded or path_checks.is_dir(resolve(root, one))
    )
    return [source(root, one, excluded, wanted, unpack=unpack) for one in matches]


def source(
    root: Path, name: str, excluded: Patterns | None = None, wanted: str = "", *, unpack: bool = False
) -> Source:
    """Return one file or directory as a source, following symlinks. The pattern `wanted` filters a directory."""
    path = _find(root, absolute(name))
    entries = [Entry("", path.lstat())]
    if path_checks.is_dir(path):
        entries += _walk(path, excluded or Patterns(()), wanted)
    return Source(posixpath.basename(absolute(name)), path, entries, unpack)


def _find(root: Path, name: str) -> Path:
    path = resolve(root, name)
    if not path_checks.lexists(path):
        raise ValueError(f"{name!r}: not found")
    return path


def _matches(root: Path, pattern: str) -> list[str]:
    """Expand wildcards. As in BuildKit, symlinks to directories are not followed from the first wildcard on."""
    parts = pattern.strip("/").split("/")
    fixed = list(takewhile(lambda part: not has_wildcards(part), parts))
    top = "/" + "/".join(fixed)
    found = [(top, resolve(root, top))]
    for expression in map(name_pattern, parts[len(fixed) :]):
        found = [
            (posixpath.join(one, name), folder / name)
            for one, folder in found
            if not path_checks.is_symlink(folder) and path_checks.is_dir(folder)
            for name in sorted(os.listdir(folder))
            if expression.fullmatch(name)
        ]
    return [name for name, _ in found]


def _walk(top: Path, excluded: Patterns, wanted: str) -> Iterator[Entry]:
    included = Patterns([f"/{wanted}"]) if wanted else None
    # Only directories that match the beginning of the pattern need to be read.
    leading = [name_pattern(part) for part in takewhile(lambda part: part and "**" not in part, wanted.split("/"))]
    # Directories above the current entry that are not selected themselves.
    above: list[Entry] = []
    waiting = sorted(os.listdir(top), reverse=True)
    while waiting:
        name = waiting.pop()
        depth = name.count("/")
        if depth < len(leading) and not leading[depth].fullmatch(posixpath.basename(name)):
            continue
        is_excluded = name in excluded
        if is_excluded and not excluded.has_exceptions:
            continue
        status = os.lstat(f"{top}/{name}")
        above = [one for one in above if name.startswith(f"{one.name}/")]
        if is_excluded or (included is not None and name not in included):
            above.append(Entry(name, status, only_parent=True))
        elif not stat.S_ISSOCK(status.st_mode):
            yield from above
            above = []
            yield Entry(name, status)
        if stat.S_ISDIR(status.st_mode):
            waiting += sorted((f"{name}/{one}" for one in os.listdir(f"{top}/{name}")), reverse=True)


def digest_of(sources: Iterable[Source]) -> str:
    """Hash names, types, modes, owners, extended attributes, links and contents. As in Docker, times are ignored."""
    digest = hashlib.sha256()
    for one in sources:
        digest.update(ascii((one.name, one.unpack, len(one.entries))).encode())
        linked: dict[tuple[int, int], str] = {}
        for entry in one.entries:
            path, status = one.path_of(entry), entry.status
            content = first = ""
            if stat.S_ISLNK(status.st_mode):
                content = os.readlink(path)
            elif stat.S_ISREG(status.st_mode):
                content = content_digest(path).hex()
                # Only hard links within the source count: a context's files are also linked into the kept-files cache.
                if status.st_nlink > 1:
                    first = linked.setdefault((status.st_dev, status.st_ino), entry.name)
                    first = "" if first == entry.name else first
            facts = (entry.name, entry.only_parent, status.st_mode, status.st_uid, status.st_gid, status.st_rdev)
            digest.update(ascii((facts, first, content, attributes_of(path))).encode())
    return digest.hexdigest()


def attributes_of(path: str) -> list[tuple[str, bytes]]:
    """A file's extended attributes, without the label that this node's security module gave it."""
    names = sorted(name for name in os.listxattr(path, follow_symlinks=False) if name != "security.selinux")
    return [(name, os.getxattr(path, name, follow_symlinks=False)) for name in names]
