"""Finds what tasks have written to a kept path. Functions block, and raise OSError.

A write is a file with content that did not come from the image or the commit. Mount points, sockets and empty lock
files are none. Nor are a new time, mode or owner, and Python's cache of the listed code.
"""

import errno
import hashlib
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import is_symlink, walk
from flota.base.wall_time import wall_time_ns
from flota.specs.volumes.shipped_files import is_placeholder
from flota.worker.kept_files.list_files import read_listing
from flota.worker.kept_files.listing import DIGEST_LENGTH, NEW, Listing, digest_of
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes.copy_up import LIST_FOLDER

# A report names this many folders, and as many edited files.
MAX_NAMES = 20
_CHUNK = 1 << 20
# A write sets the ctime from a coarse clock, so a younger ctime does not prove that the file is unchanged.
_SETTLED_NS = 2_000_000_000

# By the path of a touched file: its inode and ctime, and the digest that it had then.
type Digests = dict[str, tuple[int, int, str]]


@dataclass
class Writes:
    """The writes in a volume. Paths are relative to its root."""

    # The written folders that have no code, so that a mount can take their place.
    folders: list[str] = field(default_factory=list)
    # The listed files that have other content.
    edited: list[str] = field(default_factory=list)
    # Whether anything is written outside `folders`.
    has_others: bool = False

    def __bool__(self) -> bool:
        return bool(self.folders) or self.has_others


def has_writes(data: Path, *, with_given_up: bool = False) -> bool:
    """Whether the directory is written. What the service has given up counts only `with_given_up`."""
    listing = read_listing(data)
    return _Search(data, listing, {}, () if with_given_up else listing.given_up).has_any("")


def has_writes_in(data: Path, listing: Listing, folder: str) -> bool:
    """Whether a folder of the volume is written."""
    return _Search(data, listing, {}, ()).has_any(folder)


def find(data: Path, listing: Listing, digests: Digests) -> Writes:
    """Return the writes that the service needs. `digests` remembers the touched files from call to call."""
    search = _Search(data, listing, digests, listing.given_up)
    if not listing.files:
        return Writes(has_others=search.has_any(""))
    found, with_code = Writes(), _folders_with_code(listing)
    for above, subfolders, names in search.walk(""):
        others = (name for name in subfolders if above + name not in with_code)
        found.folders += (above + name for name in others if search.has_any(above + name))
        subfolders[:] = [name for name in subfolders if above + name in with_code]
        for path in (above + name for name in names):
            is_listed = path in listing.files
            if (is_listed or not found.has_others) and search.is_written(path):
                found.has_others = True
                found.edited += [path] * is_listed
    folders = sorted(set(found.folders) - set(listing.version.mount_points))[:MAX_NAMES]
    found.has_others |= len(folders) < len(found.folders)
    return Writes(folders, sorted(found.edited)[:MAX_NAMES], found.has_others)


def _folders_with_code(listing: Listing) -> set[str]:
    """Return the folders that have listed folders, or listed files other than placeholders."""
    code = (
        path
        for path in listing.attributes.keys() | listing.files.keys()
        if not is_placeholder(path.rpartition("/")[2], is_written=True)
    )
    return {path.rpartition("/")[0] for path in code}


@dataclass(frozen=True)
class _Search:
    data: Path
    listing: Listing
    digests: Digests
    hidden: tuple[str, ...]

    def walk(self, top: str) -> Iterator[tuple[str, list[str], list[str]]]:
        """Like `os.walk`, with each folder as the prefix of its entries' paths."""
        skipped = {*self.hidden, LIST_FOLDER, NEW}
        for folder, subfolders, names in walk(os.path.join(self.data, top)):
            above = f"{os.path.relpath(folder, self.data)}/".removeprefix("./")
            visible = (name for name in subfolders if above + name not in skipped)
            subfolders[:] = [name for name in visible if not (self.listing.files and name == "__pycache__")]
            yield above, subfolders, [name for name in names if above + name not in skipped]

    def has_any(self, top: str) -> bool:
        try:
            if top and is_symlink(self.data / top):
                return False
            return any(self.is_written(above + name) for above, _, names in self.walk(top) for name in names)
        except OSError as error:
            # A program can nest folders deeper than a path reaches. They may hold files.
            if error.errno == errno.ENAMETOOLONG:
                return True
            raise

    def is_written(self, path: str) -> bool:
        with suppress(FileNotFoundError):
            status, known = os.lstat(f"{self.data}/{path}"), self.listing.files.get(path)
            if not status.st_size or known is None or known.size != status.st_size:
                return bool(status.st_size)
            return (
                known.mtime_ns != status.st_mtime_ns
                and remembered_digest(self.digests, self.data, path, status) not in known.replaceable
            )
        return False


def remembered_digest(digests: Digests, top: Path, path: str, status: os.stat_result) -> str:
    """Return the digest of a file that a program may be using. It is read again only after a change."""
    *state, digest = digests.get(path, (0, 0, ""))
    if state != [status.st_ino, status.st_ctime_ns]:
        is_settled = status.st_ctime_ns < wall_time_ns() - _SETTLED_NS
        digest = digest_in_use(top, path, status.st_size)
        if is_settled:
            digests[path] = status.st_ino, status.st_ctime_ns, digest
    return digest


def digest_in_use(top: Path, path: str, size: int) -> str:
    """Like `digest_of`, for a file of that size which a running program may replace or extend."""
    with Closing(mounts.open_inside(top, path, os.O_PATH | os.O_NOFOLLOW)) as pinned:
        if not stat.S_ISREG((status := os.fstat(pinned)).st_mode):
            return digest_of("", status, pinned)
        digest = hashlib.sha256()
        with open(f"/proc/self/fd/{pinned}", "rb") as file:
            while file.tell() <= size and (chunk := file.read(_CHUNK)):
                digest.update(chunk)
    return digest.hexdigest()[:DIGEST_LENGTH]
