"""Unpacks a layer's tar into a directory that overlayfs takes as a lower layer.

The tar's format is described in the OCI image specification's layer.md, overlayfs's in the kernel's
filesystems/overlayfs.rst: a whiteout (`.wh.NAME`) becomes a character device 0/0, an opaque directory gets
`trusted.overlay.opaque`.

A separate thread unpacks, chrooted into the directory (after unshare(CLONE_FS) its file system root and umask are
private): no name or link in the tar can reach outside. Meanwhile the calling thread reads, decompresses and hashes.

Entries are applied as containerd applies them. The entry of the root directory is ignored, and a later entry replaces
an earlier one. Two things are copied from the layers below: the attributes of directories that have no entry in the
tar, and the targets of hard links.

The caller owns the directory, and must delete it when unpacking fails.
"""

import hashlib
import os
import stat
import tarfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from itertools import accumulate
from pathlib import Path
from queue import Queue, ShutDown
from typing import Any, BinaryIO

from flota.base.files import path_checks
from flota.base.files.complete_io import raise_if_disk_error
from flota.base.files.descriptors import Closing
from flota.base.files.tars import BoundedTar, HeaderTooLarge, check_path
from flota.worker.files.overlayfs import OPAQUE, find_below
from flota.worker.images.errors import FULL, BadLayer
from flota.worker.images.layers import tar_split
from flota.worker.images.layers.attributes import chown, copy_attributes, copy_file, set_time, set_xattr
from flota.worker.images.layers.chroot_thread import confined
from flota.worker.images.layers.chunks import CHUNK, ChunkStream
from flota.worker.images.layers.compression import Damaged, Readable
from flota.worker.images.layers.temporary_files import SetAside

_CHUNKS_AHEAD = 4
_BLOCK = 512
_WHITEOUT = ".wh."
_OPAQUE = ".wh..wh..opq"
# The prefix of internal files of aufs, a union file system that preceded overlayfs.
_AUFS_PRIVATE = ".wh..wh."
XATTR = "SCHILY.xattr."
_ACL = "system.posix_acl_"
_MAX_ID = (1 << 32) - 2
_NEW_FILE = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
# About half the range of a signed 64-bit count of nanoseconds.
_LAST_TIME = 1 << 62


@dataclass(frozen=True)
class Unpacked:
    """The digest and sizes of an unpacked layer."""

    # The digest of the uncompressed tar.
    diff_id: str
    # Bytes of all files, and of the tar.
    size: int
    tar_size: int


@dataclass(frozen=True)
class LateLowers:
    """Lower layers that may be incomplete. `names` waits for them and returns their directories in `parent`.

    The names are ordered lowest first.
    """

    parent: Path
    names: Callable[[], Sequence[str]]


def unpack(
    tar: Readable, directory: Path, lowers: Sequence[Path] | LateLowers = (), recipe_file: BinaryIO | None = None
) -> Unpacked:
    """Unpack a plain tar into an empty directory. `lowers` are the layers below it, lowest first.

    The recipe for recreating the tar (tar_split.py) is written to `recipe_file`, which must also be readable.

    Blocks for long: call it in a thread. Raises BadLayer, OSError (no space left, …).
    """
    chunks: Queue[bytes] = Queue(_CHUNKS_AHEAD)
    failure: list[Exception] = []
    sizes: list[int] = []

    def take() -> None:
        recipe = tar_split.Writer(recipe_file) if recipe_file is not None else None
        stream = ChunkStream(chunks, recipe)
        try:
            with _descriptors(lowers) as below, confined(directory):
                sizes.append(Unpacker(stream, recipe, below).unpack())
        except Exception as error:  # noqa: BLE001 - raised again by the thread that waits
            failure.append(error)
            chunks.shutdown(immediate=True)

    thread = threading.Thread(target=take, name="unpack")
    thread.start()
    digest, length = hashlib.sha256(), 0
    try:
        while chunk := tar.read(CHUNK):
            digest.update(chunk)
            length += len(chunk)
            chunks.put(chunk)
    except ShutDown:
        # The other thread has failed.
        pass
    except Damaged as error:
        raise BadLayer(str(error)) from None
    finally:
        chunks.shutdown()
        thread.join()
    if failure:
        raise failure[0]
    return Unpacked(f"sha256:{digest.hexdigest()}", sizes[0], length)


@contextmanager
def _descriptors(lowers: Sequence[Path] | LateLowers) -> Iterator[Callable[[], list[int]]]:
    """Provide a function that returns descriptors of the lower layers, topmost first. It also works after chroot."""
    with ExitStack() as stack:

        def opened(path: Path | str, parent: int | None = None) -> int:
            descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=parent)
            stack.callback(os.close, descriptor)
            return descriptor

        if isinstance(lowers, LateLowers):
            parent, names = opened(lowers.parent), lowers.names
            yield cache(lambda: [opened(name, parent) for name in reversed(names())])
        else:
            below = [opened(lower) for lower in reversed(lowers)]
            yield lambda: below


def total_size(directory: Path | str, *, without_holes: bool = False) -> int:
    """Bytes of all files in a directory; a file with several hard links counts once. Blocks."""
    total = 0
    seen: set[int] = set()
    for folder, _, files in os.walk(directory, onerror=raise_if_disk_error):
        for file in files:
            try:
                status = os.lstat(os.path.join(folder, file))
            except FileNotFoundError:
                # The directory is in use and changes.
                continue
            if stat.S_ISREG(status.st_mode) and status.st_ino not in seen:
                total += min(status.st_size, status.st_blocks * 512) if without_holes else status.st_size
                if status.st_nlink > 1:
                    seen.add(status.st_ino)
    return total


class Unpacker:
    """Unpacks one layer. All paths are relative to the current directory, which is the thread's root."""

    def __init__(self, stream: ChunkStream, recipe: tar_split.Writer | None, below: Callable[[], list[int]]) -> None:
        self._stream = stream
        self._recipe = recipe
        self._below = below
        # Directories that exist. No path in these collections leads through a symbolic link.
        self._known: set[str] = {""}
        # Modification times of directories. They are set last, because creating an entry changes them.
        self._times: dict[str, int] = {}
        # Parent directories without an entry in the tar.
        self._implied: dict[str, None] = {}
        self._whiteouts: set[str] = set()
        self._opaque: set[str] = set()
        self._aside = SetAside()
        # Path of a hard link's target in a lower layer → its temporary copy.
        self._copies: dict[str, str] = {}
        self._has_acls = False
        self._size = 0

    def unpack(self) -> int:
        """Apply all entries, finish the recipe, and return the size of the files. Raises BadLayer, OSError."""
        self._take_all()
        self._stream.finish()
        if self._aside.has_replaced and self._recipe is not None:
            self._recipe.embed(self._aside.locate, self._aside.new_path())
        self._copy_up()
        self._aside.delete()
        try:
            for path in self._implied:
                self._inherit(path)
            for path, time in self._times.items():
                set_time(path, time)
        except OSError as error:
            raise BadLayer(f"directory {path!r}: {error.strerror}") from None
        return total_size(".") if self._aside.has_replaced or self._copies else self._size

    def _take_all(self) -> None:
        archive = None
        try:
            archive = BoundedTar(fileobj=self._stream, encoding="utf-8", errors="surrogateescape")
            while (entry := archive.next()) is not None:
                # tarfile would keep every entry in memory.
                archive.members.clear()  # type: ignore[attr-defined]
                self._take(entry)
        except HeaderTooLarge as error:
            raise BadLayer(str(error)) from None
        except tarfile.TarError as error:
            # Docker accepts an empty layer, and a layer that is truncated within the padding of its last file.
            at = self._stream.tell()
            if not (0 < archive.offset - at < _BLOCK if archive is not None else at == 0):
                raise BadLayer(f"it is not a tar archive: {error}") from None
        if any(self._stream.last):
            raise BadLayer(f"the archive is damaged at byte {self._stream.tell() - len(self._stream.last)}")

    def _take(self, entry: tarfile.TarInfo) -> None:
        try:
            self._apply(entry, _clean(entry.name))
        except OSError as error:
            if error.errno in FULL:
                raise
            raise BadLayer(f"entry {entry.name!r}: {error.strerror}") from None
        except RecursionError:
            raise BadLayer(f"entry {entry.name!r}: too many levels of symbolic links") from None
        except (ValueError, OverflowError) as error:
            raise BadLayer(f"entry {entry.name!r}: {error}") from None

    # Entries.

    def _apply(self, entry: tarfile.TarInfo, path: str) -> None:
        if not path:
            # Applying the root entry would change the owner and mode of the container's root directory.
            return
        folder, _, base = path.rpartition("/")
        if folder not in self._known:
            folder = _resolved(folder)
            self._make_parents(folder)
        if base.startswith(_WHITEOUT):
            self._white_out(folder, base)
        else:
            self._make(entry, os.path.join(folder, base))

    def _make(self, entry: tarfile.TarInfo, path: str) -> None:
        mode = entry.mode & 0o7777
        if not (0 <= entry.uid <= _MAX_ID and 0 <= entry.gid <= _MAX_ID):
            raise ValueError(f"invalid owner {entry.uid}:{entry.gid}: allowed is 0 to {_MAX_ID}")
        if entry.isdir():
            self._make_directory(entry, path)
        elif entry.isreg():
            with Closing(self._place(path, lambda: os.open(path, _NEW_FILE, mode & 0o777))) as descriptor:
                self._fill(descriptor, entry, path)
                self._set_attributes(descriptor, entry)
        elif entry.issym():
            self._place(path, lambda: os.symlink(entry.linkname, path))
            self._set_attributes(path, entry)
        elif entry.islnk():
            self._link(entry, path)
        elif entry.ischr() or entry.isblk() or entry.isfifo():
            kind = stat.S_IFCHR if entry.ischr() else stat.S_IFBLK if entry.isblk() else stat.S_IFIFO
            device = os.makedev(entry.devmajor, entry.devminor)
            self._place(path, lambda: os.mknod(path, kind | mode & 0o777, device))
            self._set_attributes(path, entry)
        else:
            raise ValueError(f"unknown type {entry.type!r}")

    def _make_directory(self, entry: tarfile.TarInfo, path: str) -> None:
        try:
            self._mkdir(path, entry.mode & 0o777)
        except FileExistsError:
            if not stat.S_ISDIR(os.lstat(path).st_mode):
                self._clear(path)
                self._mkdir(path, entry.mode & 0o777)
        self._known.add(path)
        self._implied.pop(path, None)
        self._set_attributes(path, entry)
        os.chmod(path, entry.mode & 0o7777)
        self._times[path] = _time(entry)

    def _mkdir(self, path: str, mode: int) -> None:
        """Make a directory; one that replaces a whiteout is opaque, to hide the lower layers' directory."""
        os.mkdir(path, mode)
        if path in self._whiteouts:
            self._whiteouts.discard(path)
            self._make_opaque(path)

    def _fill(self, descriptor: int, entry: tarfile.TarInfo, path: str) -> None:
        self._size += entry.size
        self._stream.seek(entry.offset_data)
        holes: list[tuple[int, int]] | None = getattr(entry, "sparse", None)
        if holes is None:
            self._stream.copy(descriptor, path, 0, entry.size)
            return
        for offset, size in holes:
            os.lseek(descriptor, offset, os.SEEK_SET)
            self._stream.copy(descriptor, path, offset, size)
        os.ftruncate(descriptor, entry.size)

    def _link(self, entry: tarfile.TarInfo, path: str) -> None:
        """Make a hard link, and apply the entry's attributes to the file."""
        folder, _, base = _clean(entry.linkname).rpartition("/")
        target = os.path.join(folder if folder in self._known else _resolved(folder), base)
        if target in self._whiteouts or not path_checks.lexists(target):
            target = self._copy_from_below(target)
        # GNU tar links a file to itself when it is given the same name twice.
        if target != path:
            self._place(path, lambda: os.link(target, path, follow_symlinks=False))
        status = os.lstat(path)
        # A needless chown would clear file capabilities, and some tar writers omit them from hard link entries.
        if (status.st_uid, status.st_gid) != (entry.uid, entry.gid):
            chown(path, entry.uid, entry.gid)
        self._set_xattrs(path, entry)
        if not stat.S_ISLNK(status.st_mode):
            os.chmod(path, entry.mode & 0o7777)
        set_time(path, _time(entry))

    def _set_attributes(self, place: str | int, entry: tarfile.TarInfo) -> None:
        """Set the attributes of a new file. The owner comes first, as chown clears set-id bits and capabilities."""
        chown(place, entry.uid, entry.gid)
        self._set_xattrs(place, entry)
        # The file was created with its permissions, but its own ACL or an inherited one changes them.
        if (entry.mode & 0o7000 or self._has_acls) and not entry.issym():
            os.chmod(place, entry.mode & 0o7777)
        if not entry.isdir():
            set_time(place, _time(entry))

    def _set_xattrs(self, place: str | int, entry: tarfile.TarInfo) -> None:
        for key, value in entry.pax_headers.items():
            if key.startswith(XATTR):
                name = key.removeprefix(XATTR)
                self._has_acls |= name.startswith(_ACL)
                set_xattr(place, name, value.encode("utf-8", "surrogateescape"))

    def _white_out(self, folder: str, base: str) -> None:
        if base == _OPAQUE:
            self._make_opaque(folder)
            return
        if base.startswith(_AUFS_PRIVATE):
            return
        name = base.removeprefix(_WHITEOUT)
        if name in ("", ".", ".."):
            raise ValueError("a whiteout of nothing")
        path = f"{folder}/{name}" if folder else name
        try:
            os.mknod(path, stat.S_IFCHR, 0)
            self._whiteouts.add(path)
        except FileExistsError:
            # The whiteout hides only the lower layers' entry, not this layer's own.
            if stat.S_ISDIR(os.lstat(path).st_mode):
                self._make_opaque(path)

    def _make_opaque(self, path: str) -> None:
        os.setxattr(path or ".", OPAQUE, b"y", follow_symlinks=False)
        self._opaque.add(path)

    # Parent directories, and entries that replace earlier ones.

    def _make_parents(self, folder: str) -> None:
        """Make the missing parent directories of an entry."""
        path = ""
        for part in folder.split("/"):
            path = f"{path}/{part}" if path else part
            if path in self._known:
                continue
            try:
                self._mkdir(path, 0o755)
                # A parent's set-group-ID bit or default ACL may have changed the mode.
                os.chmod(path, 0o755)
                self._implied[path] = None
            except FileExistsError:
                if path in self._whiteouts:
                    os.unlink(path)
                    self._mkdir(path, 0o755)
                elif not path_checks.is_dir(path):
                    raise ValueError(f"{path!r} above it is not a directory") from None
            self._known.add(path)

    def _place[T](self, path: str, make: Callable[[], T]) -> T:
        """Make an entry, replacing an earlier one of this layer at the same path."""
        try:
            made = make()
        except FileExistsError:
            self._clear(path)
            made = make()
        self._whiteouts.discard(path)
        return made

    def _clear(self, path: str) -> None:
        """Remove an entry that a later one replaces.

        A whiteout of the path itself stays recorded, so that a directory created there still hides the lower layers.
        """
        if path in self._known:
            inside = [
                f"{folder}/{name}"
                for folder, folders, files in os.walk(path, onerror=raise_if_disk_error)
                for name in (*folders, *files)
            ]
            for names in (self._known, self._opaque, self._whiteouts, self._times, self._implied):
                for name in (path, *inside):
                    _forget(names, name)
        self._aside.move(path, self._recipe.references if self._recipe is not None else 0)

    # Copies from the layers below.

    def _inherit(self, path: str) -> None:
        """Copy the attributes of a directory without an entry from the layers below."""
        found = find_below(self._below(), path, self._opaque)
        if found is None:
            return
        folder, name = found
        try:
            below = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
        except NotADirectoryError:
            return
        finally:
            os.close(folder)
        try:
            self._times[path] = copy_attributes(below, path)
        finally:
            os.close(below)

    def _copy_from_below(self, target: str) -> str:
        """Copy a lower layer's file once, and return the path of the copy."""
        if target not in self._copies:
            found = find_below(self._below(), target, self._opaque)
            if found is None:
                raise ValueError(f"a hard link to {target!r}, which is not there")
            folder, name = found
            try:
                if stat.S_ISDIR(os.lstat(name, dir_fd=folder).st_mode):
                    raise ValueError(f"a hard link to {target!r}, which is a directory")
                copy_file(folder, name, copy := self._aside.new_path())
            finally:
                os.close(folder)
            self._copies[target] = copy
        return self._copies[target]

    def _copy_up(self) -> None:
        """Link the copied hard link targets to their own paths, as overlayfs would, unless this layer hides them."""
        for target, copy in self._copies.items():
            parents = list(accumulate(target.split("/")[:-1], "{}/{}".format))
            is_replaced = any(path_checks.lexists(path) for path in (*parents, target) if path not in self._known)
            if not is_replaced and target not in self._known and self._opaque.isdisjoint(("", *parents)):
                self._make_parents(os.path.dirname(target))
                os.link(copy, target, follow_symlinks=False)


def _resolved(folder: str) -> str:
    """Follow the symbolic links in a directory's path. The directory need not exist. Raises HeaderTooLarge."""
    resolved = os.path.realpath(f"/{folder}").lstrip("/")
    check_path(resolved)
    return resolved


def _clean(name: str) -> str:
    """The path of an entry, relative to the layer's root. Raises ValueError."""
    parts = [part for part in os.path.normpath(name).split("/") if part not in ("", ".")]
    if ".." in parts:
        raise ValueError("it leads out of the layer")
    return "/".join(parts)


def _time(entry: tarfile.TarInfo) -> int:
    """Modification time in nanoseconds."""
    text = entry.pax_headers.get("mtime")
    try:
        time = int(Decimal(text).scaleb(9)) if text else int(entry.mtime) * 1_000_000_000
    except ArithmeticError, ValueError:
        return 0
    return max(-_LAST_TIME, min(time, _LAST_TIME))


def _forget(names: set[str] | dict[str, Any], name: str) -> None:
    if isinstance(names, dict):
        names.pop(name, None)
    else:
        names.discard(name)
