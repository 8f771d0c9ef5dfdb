"""Applies changes to a copy, and updates the copy's index from the data that it reads back.

The sender's paths are not trusted: each is resolved name by name below the root, without following symlinks. An
interrupted pass can be applied again from its beginning.
"""

import errno
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path

from flota.base.files.complete_io import read_at, write_at
from flota.base.files.descriptors import Closing
from flota.worker.volumes.transfer import attributes, frames, system, tree
from flota.worker.volumes.transfer.attributes import Attributes
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import (
    BLOCK,
    BLOCKS_IN_CHUNK,
    CHUNK,
    ZEROS,
    Entry,
    Hashes,
    Index,
    packed,
    unpacked,
)
from flota.worker.volumes.transfer.tree import ROOT, TransferError

_PAGE = 4096
_WRITEBACK_EVERY = 16 << 20
# With more changed paths than this, one syncfs is faster than an fsync of each path.
_MAX_SYNCED_ALONE = 200
_FILE = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC


class _File:
    """A regular file that is being written."""

    def __init__(self, descriptor: int, opening: Change, hashes: Hashes) -> None:
        self.descriptor = descriptor
        self.opening = opening
        self.hashes = hashes
        self.unflushed = 0


class Applier:
    """Call `apply` for each change of a pass, then `sync`, and then `close`. Methods raise TransferError, OSError.

    Without `reads_back`, `index` is that of the differ whose changes are applied, and only the differ updates it.
    """

    def __init__(self, root: Path, index: Index, reads_back: bool = True) -> None:
        self.index = index
        self._reads_back = reads_back
        self._root_path = root
        self._root = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._beside = os.open(root.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        # Caches the directory of the last change, because changes arrive sorted by path.
        self._parent = (ROOT, os.dup(self._root))
        self._file: _File | None = None
        # Set directory attributes last, because writing a directory's content changes its times.
        self._directories: dict[str, Entry | None] = {}
        # The paths to fsync; None if the whole file system must be synced.
        self._unsynced: set[str] | None = None

    def close(self) -> None:
        """Release the descriptors."""
        if self._file is not None:
            os.close(self._file.descriptor)
        os.close(self._parent[1])
        os.close(self._beside)
        os.close(self._root)

    def check_root(self) -> None:
        """Fail if the root's path now leads to another directory than the one that receives the changes."""
        if not os.path.samestat(os.fstat(self._root), self._root_path.stat()):
            raise TransferError("the copy's directory was replaced, as by a disk that was mounted over it")

    def apply(self, change: Change) -> None:
        """Apply one change. It is not durable before `sync`."""
        kind, file = change.kind, self._file
        try:
            if file is None and kind in (frames.CREATE, frames.PATCH):
                self._open(change)
            elif file is not None and kind in (frames.DATA, frames.SPARSE_DATA):
                self._write(file, change)
            elif file is not None and kind == frames.CLOSE:
                self._close(file)
            elif file is not None and kind == frames.HOLE:
                system.punch_hole(file.descriptor, change.number, CHUNK)
                file.hashes.pop(change.number // CHUNK, None)
            elif file is None and kind == frames.PUT:
                self._put(change)
            elif file is None and kind == frames.REMOVE:
                self._remove(change.path)
            else:
                raise TransferError(f"a change of kind {kind} is out of place")
        except OSError as error:
            path = file.opening.path if file is not None else change.path
            raise TransferError(f"{path[:200]!r} cannot be written: {error.strerror or error}") from None

    @property
    def open_file(self) -> int:
        """The descriptor of the file between its CREATE or PATCH and its CLOSE."""
        assert self._file is not None
        return self._file.descriptor

    def finish(self) -> None:
        """Finish the pass by setting the directories' attributes."""
        if self._file is not None:
            raise TransferError("a pass ended in the middle of a file")
        directories, self._directories = self._directories, {}
        for path, given in directories.items():
            wanted = given or self.index.entries.get(path)
            if wanted is not None and attributes.type_and_size(wanted.attributes)[0] == stat.S_IFDIR:
                directory = self._enter(path)
                attributes.write(directory, attributes.unpack(wanted.attributes), wanted.modified)
                if self._reads_back:
                    self.index.put(path, Entry(attributes.read(directory, os.fstat(directory)), wanted.modified))
                self._note_unsynced(path)

    def sync(self) -> None:
        """Finish the pass, and sync it to disk."""
        self.finish()
        unsynced, self._unsynced = self._unsynced, set()
        if unsynced is None:
            system.sync_file_system(self._root)
        for path in sorted(unsynced or ()):
            parent, name = self._place(path) if path != ROOT else (self._root, ".")
            with Closing(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)) as descriptor:
                os.fsync(descriptor)

    # Regular files.

    def _open(self, change: Change) -> None:
        parent, name = self._place(change.path)
        if change.kind == frames.PATCH:
            if not stat.S_ISREG(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode):
                raise TransferError(f"{change.path[:200]!r} is no regular file in the copy")
            old = self.index.entries.get(change.path) if self._reads_back else None
            self._file = _File(os.open(name, _FILE, dir_fd=parent), change, unpacked(old.blocks) if old else {})
            return
        self._touch_parent()
        try:
            descriptor = os.open(name, _FILE | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
        except FileExistsError:
            _delete(parent, name)
            descriptor = os.open(name, _FILE | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
        self._file = _File(descriptor, change, {})

    def _write(self, file: _File, change: Change) -> None:
        offset, data = change.number, change.data
        if offset < 0 or offset % BLOCK or offset % CHUNK + len(data) > CHUNK:
            raise TransferError(f"{len(data)} bytes at {offset} are no blocks of one chunk")
        if change.kind == frames.DATA:
            write_at(file.descriptor, data, offset)
        else:
            _write_sparsely(file.descriptor, data, offset)
        if self._reads_back:
            # Zeros at the end of a file may not have been written.
            stored = self.index.hashes_of(read_at(file.descriptor, len(data), offset).ljust(len(data), b"\0"))
            hashes, first = file.hashes.setdefault(offset // CHUNK, []), offset % CHUNK // BLOCK
            hashes += [0] * (first - len(hashes))
            hashes[first : first + len(stored)] = stored
        file.unflushed += len(data)
        if file.unflushed >= _WRITEBACK_EVERY:
            file.unflushed = 0
            system.begin_writeback(file.descriptor)

    def _close(self, file: _File) -> None:
        path, modified, descriptor = file.opening.path, file.opening.number, file.descriptor
        wanted = attributes.unpack(file.opening.data)
        if os.lseek(descriptor, 0, os.SEEK_END) != wanted.number:
            os.ftruncate(descriptor, wanted.number)
            count = -(-wanted.number // BLOCK)
            file.hashes = {at: some[: max(0, count - at * BLOCKS_IN_CHUNK)] for at, some in file.hashes.items()}
        attributes.write(descriptor, wanted, modified)
        if self._reads_back:
            stored = attributes.read(descriptor, os.fstat(descriptor))
            self.index.put(path, Entry(stored, modified, packed(file.hashes)))
        self._note_unsynced(path)
        self._file = None
        os.close(descriptor)

    # Directories, links and special files.

    def _put(self, change: Change) -> None:
        path, wanted = change.path, attributes.unpack(change.data)
        if tree.LIST in (path, os.fsdecode(wanted.target)):
            raise TransferError("the list of a volume's files must be a regular file")
        if stat.S_ISDIR(wanted.mode):
            if path != ROOT:
                self._make_directory(*self._place(path))
            self._directories[path] = Entry(change.data, change.number)
            return
        # Links and special files cannot be fsynced individually.
        self._unsynced = None
        if wanted.mode == attributes.HARD_LINK:
            self._link(os.fsdecode(wanted.target), path)
            entry = Entry(change.data, 0)
        else:
            entry = Entry(self._make_special(path, wanted, change.number), change.number)
        if self._reads_back:
            self.index.put(path, entry)

    def _make_directory(self, parent: int, name: str) -> None:
        with suppress(FileNotFoundError):
            if stat.S_ISDIR(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode):
                return
            os.unlink(name, dir_fd=parent)
        self._touch_parent()
        os.mkdir(name, 0o700, dir_fd=parent)

    def _link(self, first: str, path: str) -> None:
        first_parent, first_name = self._place(first)
        with Closing(os.dup(first_parent)) as first_parent:
            parent, name = self._place(path)
            self._touch_parent()
            _delete(parent, name)
            os.link(first_name, name, src_dir_fd=first_parent, dst_dir_fd=parent, follow_symlinks=False)

    def _make_special(self, path: str, wanted: Attributes, modified: int) -> bytes:
        parent, name = self._place(path)
        self._touch_parent()
        _delete(parent, name)
        if stat.S_ISLNK(wanted.mode):
            os.symlink(wanted.target, os.fsencode(name), dir_fd=parent)
        else:
            os.mknod(name, stat.S_IFMT(wanted.mode), wanted.number, dir_fd=parent)
        with Closing(tree.pin(parent, name)) as pinned:
            attributes.write(tree.path_of(pinned), wanted, modified)
            target = os.readlink(b"", dir_fd=pinned) if stat.S_ISLNK(wanted.mode) else b""
            return attributes.read(tree.path_of(pinned), os.fstat(pinned), target)

    def _remove(self, path: str) -> None:
        if self._reads_back:
            self.index.remove(path)
        try:
            parent, name = self._place(path)
        except OSError as error:
            # The path's directory was replaced earlier in this pass.
            if error.errno in tree.GONE:
                return
            raise
        self._touch_parent()
        _delete(parent, name)

    # Paths.

    def _place(self, path: str) -> tuple[int, str]:
        """Return a descriptor of the path's parent directory, valid until the next call, and the file name."""
        if path == tree.LIST:
            return self._beside, tree.list_of(self._root_path).name
        directory, slash, name = path.rpartition("/")
        _check_name(name)
        return self._enter(directory if slash else ROOT), name

    def _enter(self, path: str) -> int:
        if path == self._parent[0]:
            return self._parent[1]
        names = path.split("/") if path != ROOT else []
        if len(names) > tree.DEEPEST:
            raise TransferError(f"directories are nested more than {tree.DEEPEST} deep")
        descriptor = os.dup(self._root)
        for name in names:
            outer = descriptor
            try:
                _check_name(name)
                descriptor = os.open(name, tree.DIRECTORY, dir_fd=outer)
            finally:
                os.close(outer)
        os.close(self._parent[1])
        self._parent = (path, descriptor)
        return descriptor

    def _touch_parent(self) -> None:
        self._directories.setdefault(self._parent[0], None)

    def _note_unsynced(self, path: str) -> None:
        if self._unsynced is not None:
            self._unsynced.add(path)
            if len(self._unsynced) > _MAX_SYNCED_ALONE:
                self._unsynced = None


def _check_name(name: str) -> None:
    if name in ("", ".", "..") or "\0" in name:
        raise TransferError(f"{name!r} is no name of a file")


def _delete(parent: int, name: str) -> None:
    try:
        os.unlink(name, dir_fd=parent)
    except OSError as error:
        if error.errno == errno.EISDIR:
            shutil.rmtree(name, dir_fd=parent)
        elif error.errno != errno.ENOENT:
            raise


def _write_sparsely(descriptor: int, data: bytes, offset: int) -> None:
    begin, is_hole = 0, False
    for at in (*range(0, len(data), _PAGE), len(data)):
        is_empty = data.startswith(ZEROS[: min(_PAGE, len(data) - at)], at)
        if at == len(data) or is_empty != is_hole:
            if is_hole:
                system.punch_hole(descriptor, offset + begin, at - begin)
            elif at > begin:
                write_at(descriptor, data[begin:at], offset + begin)
            begin, is_hole = at, is_empty
