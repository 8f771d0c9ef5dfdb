"""Writes the sources of COPY and ADD into a root file system, by BuildKit's rules.

Symlinks are resolved within the root, and no process may run in the root during a copy. All functions block, and raise
ValueError (for users) or OSError.
"""

import os
import posixpath
import stat
from collections.abc import Iterable
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.specs.dockerfile.modes import octal_mode, parse_mode
from flota.worker.building import archives
from flota.worker.building.sources import Entry, Source, attributes_of
from flota.worker.images.layers.attributes import chown, copy_attributes, set_time, set_xattr
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.rootfs_paths import resolve
from flota.worker.runtime.security import users

type Owner = tuple[int, int]
# Bytes that one archive of ADD may unpack to.
_LARGEST_ARCHIVE = 256 << 30
_MAX_SENDFILE = 1 << 30


def owner_in(root: Path, wanted: str) -> Owner | None:
    """Resolve USER[:GROUP] to (uid, gid); None for an empty string. A numeric user without a group is also the gid."""
    if not wanted:
        return None
    user, _, group = wanted.partition(":")
    user, group = ("0" if name == "root" else name for name in (user, group))
    if user.isdigit() and not group:
        group = user
    passwd, groups = (rootfs_paths.read_text(root, f"/etc/{name}") for name in ("passwd", "group"))
    try:
        account = users.resolve(f"{user}:{group}", (), passwd, groups)
    except users.UnknownAccount as error:
        raise ValueError(str(error)) from None
    return account.uid, account.gid


def workdir_owner(root: Path, wanted: str) -> Owner | None:
    """Like `owner_in`, but as in Docker, a user that does not exist yet is root, and such a group is left out."""
    user, _, group = wanted.partition(":")
    for known in (wanted, user, f"0:{group}"):
        with suppress(ValueError):
            return owner_in(root, known)
    return 0, 0


def make_directories(root: Path, name: str, owner: Owner | None, mode: int = 0o755, time: int | None = None) -> Path:
    """Create a directory and its missing parents, with `time` (seconds) as their mtime. Returns the host path."""
    path = resolve(root, name)
    missing = [one for one in (path, *path.parents) if not path_checks.lexists(one)]
    for one in reversed(missing):
        one.mkdir()
        if owner is not None:
            chown(str(one), *owner)
        one.chmod(mode)
    if not path_checks.is_dir(path):
        raise ValueError(f"{name} is not a directory")
    if time is not None:
        for one in missing:
            set_time(str(one), time * 10**9)
    return path


def copy_parents(image: Path, root: Path, sources: Iterable[Source], destination: str) -> None:
    """Copy the image's parent directories of the destination, with their attributes, into the empty `root`.

    Otherwise the layer of `COPY --link` would replace their owners and modes.
    """
    passed = (f"{destination}/{entry.name}" for source in sources for entry in source.entries if entry.only_parent)
    for name in (destination, *passed):
        for parent in accumulate(filter(None, name.split("/")), "{}/{}".format):
            if path_checks.exists(root / parent):
                continue
            if path_checks.is_symlink(image / parent) or not path_checks.is_dir(image / parent):
                break
            (root / parent).mkdir()
            with Closing(os.open(image / parent, os.O_RDONLY | os.O_DIRECTORY)) as original:
                copy_attributes(original, str(root / parent))


class Copier:
    """Copies into `root`. `owner` and `mode` (of --chmod; may be empty) replace those of the sources."""

    def __init__(self, root: Path, owner: Owner | None, mode: str = "") -> None:
        self._root = root
        self._owner = owner
        self._change_mode = parse_mode(mode)
        fixed = octal_mode(mode)
        self._directory_mode = 0o755 if fixed is None else fixed & 0o777

    def copy(self, sources: Iterable[Source], destination: str) -> None:
        """Copy to `destination` (absolute), a directory if it ends in a slash. A directory's content is copied."""
        for source in sources:
            kind = source.entries[0].status.st_mode
            if stat.S_ISDIR(kind):
                self._copy_content(source, str(self._directory(destination)))
            elif not (source.unpack and stat.S_ISREG(kind) and self._unpack(source, destination)):
                self._directory(posixpath.dirname(destination))
                target = resolve(self._root, destination)
                if path_checks.is_dir(target):
                    target /= source.name
                else:
                    # The destination may be a symlink into a directory that does not exist yet.
                    self._directory(self._name(target.parent))
                self._copy_file(source, source.entries[0], str(target), {})

    def _name(self, path: Path | str) -> str:
        return f"/{Path(path).relative_to(self._root)}"

    def _directory(self, name: str) -> Path:
        return make_directories(self._root, name, self._owner, self._directory_mode)

    def _unpack(self, source: Source, destination: str) -> bool:
        with source.path.open("rb") as file:
            if not archives.is_archive(file):
                return False
            directory = make_directories(self._root, destination, self._owner)
            archives.extract(file, directory, self._owner, _LARGEST_ARCHIVE)
        return True

    def _copy_content(self, source: Source, top: str) -> None:
        # Paths are strings here: for a small file, pathlib costs as much as the copy.
        directories = {"": top}
        times = {top: source.entries[0].status.st_mtime_ns}
        linked: dict[tuple[int, int], str] = {}
        for entry in source.entries[1:]:
            folder, _, base = entry.name.rpartition("/")
            target = f"{directories[folder]}/{base}"
            if not stat.S_ISDIR(entry.status.st_mode):
                self._copy_file(source, entry, target, linked)
                continue
            if path_checks.is_symlink(target):
                # For example /bin, a symlink to /usr/bin.
                directories[entry.name] = str(self._directory(self._name(target)))
                continue
            exists = path_checks.exists(target)
            if not exists:
                os.mkdir(target)
            elif not path_checks.is_dir(target):
                raise ValueError(f"cannot copy a directory to {self._name(target)}, which is a file")
            directories[entry.name] = target
            if not exists or not entry.only_parent:
                self._set_attributes(source, entry, target)
                times[target] = entry.status.st_mtime_ns
        for target, time in times.items():
            set_time(target, time)

    def _copy_file(self, source: Source, entry: Entry, target: str, linked: dict[tuple[int, int], str]) -> None:
        status = entry.status
        try:
            os.unlink(target)
        except FileNotFoundError:
            pass
        except IsADirectoryError:
            raise ValueError(f"cannot replace the directory {self._name(target)} with a file") from None
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(source.path_of(entry)), target)
        elif not stat.S_ISREG(status.st_mode):
            os.mknod(target, status.st_mode, status.st_rdev)
        elif status.st_nlink > 1 and (first := linked.setdefault((status.st_dev, status.st_ino), target)) != target:
            os.link(first, target, follow_symlinks=False)
            return
        else:
            with open(source.path_of(entry), "rb", buffering=0) as original, open(target, "xb", buffering=0) as copy:
                while os.sendfile(copy.fileno(), original.fileno(), None, _MAX_SENDFILE):
                    pass
        self._set_attributes(source, entry, target)
        set_time(target, status.st_mtime_ns)

    def _set_attributes(self, source: Source, entry: Entry, target: str) -> None:
        status = entry.status
        chown(target, *(self._owner or (status.st_uid, status.st_gid)))
        if not stat.S_ISLNK(status.st_mode):
            os.chmod(target, self._change_mode(stat.S_IMODE(status.st_mode), stat.S_ISDIR(status.st_mode)))
        for name, value in attributes_of(source.path_of(entry)):
            set_xattr(target, name, value)
