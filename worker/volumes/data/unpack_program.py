"""The helper process that unpacks the tar archive on its standard input into a volume's new, empty directory.

    python -m flota.worker.volumes.data.unpack_program DIRECTORY

It uses the unpacker of image layers, chrooted into DIRECTORY. Unlike a layer, a volume has no whiteouts, takes the
attributes of its top directory, and drops nothing that its disk refuses. The archive must have its end marker.
"""

import grp
import os
import pwd
import sys
import tarfile
import threading
from pathlib import Path
from queue import Queue
from urllib.parse import unquote

from flota.base.files.complete_io import read_at, write_at
from flota.base.files.tars import BoundedTar, HeaderTooLarge
from flota.base.processes.own_memory import reusing_large_blocks
from flota.worker.images.errors import BadLayer
from flota.worker.images.layers.chroot_thread import confined
from flota.worker.images.layers.chunks import CHUNK, ChunkStream
from flota.worker.images.layers.compression import Damaged, Readable, plain
from flota.worker.images.layers.unpack import XATTR, Unpacker
from flota.worker.volumes import space, storage_markers
from flota.worker.volumes.data import acls, progress
from flota.worker.volumes.transfer import frames, helper, system, tree
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.tree import TransferError

_CHUNKS_AHEAD = 4
_END_MARKER = 2 * tarfile.BLOCKSIZE
_DEFAULT_ACL = acls.ATTRIBUTES["SCHILY.acl.default"]
# Other systems' attributes, such as com.apple.quarantine, have no place on Linux (xattr(7)).
_NAMESPACES = ("user.", "trusted.", "security.", "system.")
# GNU tar's entry types for the archive's label, an incremental dump's directory, and the rest of a divided file.
_LABEL, _DUMPED_DIRECTORY, _CONTINUATION = b"V", b"D", b"M"
_TRUNCATED = "the archive ends too early"
_NOT_TAR = "it is not a tar archive, or its first entry is damaged"
_ZIP_FILE = "it is a zip file, not a tar archive: unpack it, and import the directory"
# The first record of a zip file with entries, and of an empty one.
_ZIP_MAGIC = (b"PK\x03\x04", b"PK\x05\x06")


class _VolumeUnpacker(Unpacker):
    """Unpacks a volume. All paths are relative to the current directory, which is the thread's root."""

    def __init__(self, stream: ChunkStream, accounts: dict[tuple[str, str], int]) -> None:
        super().__init__(stream, None, list)
        self.bytes = self.files = 0
        self._accounts = accounts
        self._meter = space.Meter(Path("/"), "the import")
        # Default ACLs are set last, or the files of a directory would inherit them.
        self._default_acls: dict[str, bytes] = {}

    def _take_all(self) -> None:
        end = 0
        try:
            archive = BoundedTar(fileobj=self._stream, encoding="utf-8", errors="surrogateescape")
            while (entry := archive.next()) is not None:
                archive.members.clear()  # type: ignore[attr-defined]
                _correct_sparse_entry(entry, archive)
                self._take(entry)
            end = archive.offset
        except HeaderTooLarge as error:
            raise BadLayer(str(error)) from None
        except (tarfile.TarError, ValueError, IndexError) as error:
            if not self.files:
                raise BadLayer(_ZIP_FILE if self._stream.last.startswith(_ZIP_MAGIC) else _NOT_TAR) from None
            raise BadLayer(f"the archive is damaged: {error}" if self._stream.read(1) else _TRUNCATED) from None
        rest = self._stream.last
        while rest:
            if rest.strip(b"\0"):
                is_cut = self._stream.tell() < end + tarfile.BLOCKSIZE
                raise BadLayer(_TRUNCATED if is_cut else f"the archive is damaged after byte {end}")
            rest = self._stream.read(CHUNK)
        if self._stream.tell() < end + _END_MARKER:
            raise BadLayer(_TRUNCATED)
        for path, value in self._default_acls.items():
            if path in self._known or path == os.curdir:
                os.setxattr(path, _DEFAULT_ACL, value, follow_symlinks=False)

    def _take(self, entry: tarfile.TarInfo) -> None:
        if entry.type == _LABEL:
            return
        if entry.type == _DUMPED_DIRECTORY or "GNU.dumpdir" in entry.pax_headers:
            raise BadLayer("an incremental archive may lack files: make it without --listed-incremental")
        if entry.type == _CONTINUATION or "GNU.volume.filename" in entry.pax_headers:
            raise BadLayer("it is a part of a larger archive: make it without --multi-volume")
        for name in (entry.name, entry.linkname if entry.islnk() else ""):
            if os.pardir in name.split("/"):
                raise BadLayer(f"entry {entry.name!r}: a path with .. could lead out of the volume")
        super()._take(entry)

    def _apply(self, entry: tarfile.TarInfo, path: str) -> None:
        self.files += 1
        self._meter.charge(Change(frames.CREATE))
        self._accounts["user", entry.uname] = entry.uid
        self._accounts["group", entry.gname] = entry.gid
        if not path and not entry.isdir():
            raise ValueError("the top of a volume must be a directory")
        folder = path.rpartition("/")[0]
        if folder not in self._known:
            if os.path.realpath(f"/{folder}") != f"/{folder}":
                raise ValueError("its path leads through a symbolic link")
            self._make_parents(folder)
        self._make(entry, path or os.curdir)

    def _make_directory(self, entry: tarfile.TarInfo, path: str) -> None:
        self._default_acls.pop(path, None)
        super()._make_directory(entry, path)

    def _fill(self, descriptor: int, entry: tarfile.TarInfo, path: str) -> None:
        self._stream.seek(entry.offset_data)
        extents: list[tuple[int, int]] | None = getattr(entry, "sparse", None)
        for offset, size in [(0, entry.size)] if extents is None else extents:
            if size < 0 or offset < 0 or offset + size > entry.size:
                raise ValueError("its size or its map of holes is invalid")
            for at in range(offset, offset + size, CHUNK):
                self._copy(descriptor, at, min(CHUNK, offset + size - at))
        if extents is not None:
            os.ftruncate(descriptor, entry.size)

    def _copy(self, descriptor: int, offset: int, size: int) -> None:
        """Write the archive's next bytes, and verify them."""
        data = self._stream.read(size)
        if len(data) < size:
            raise BadLayer(_TRUNCATED)
        self._meter.charge(Change(frames.DATA, data=data))
        write_at(descriptor, data, offset)
        if read_at(descriptor, size, offset) != data:
            raise ValueError("the disk returns other data than was written")
        if size == CHUNK:
            system.begin_writeback(descriptor)
        self.bytes += size

    def _set_xattrs(self, place: str | int, entry: tarfile.TarInfo) -> None:
        for name, value in self._extended(entry).items():
            if name == _DEFAULT_ACL and isinstance(place, str) and entry.isdir():
                self._default_acls[place] = value
            else:
                # A descriptor cannot be a symbolic link, and os.setxattr refuses both options together.
                os.setxattr(place, name, value, follow_symlinks=isinstance(place, int))

    def _extended(self, entry: tarfile.TarInfo) -> dict[str, bytes]:
        """Return the entry's extended attributes, including its ACLs."""
        extended = {}
        for key, text in entry.pax_headers.items():
            # GNU tar escapes = and % in a key.
            name = unquote(key.removeprefix(XATTR), errors="surrogateescape") if key.startswith(XATTR) else ""
            if name.startswith(_NAMESPACES) and name != "security.selinux" and not storage_markers.is_own(name):
                extended[name] = text.encode("utf-8", "surrogateescape")
        for key, name in acls.ATTRIBUTES.items():
            # The attribute itself is exact, whereas the text may have names.
            if name not in extended and (text := entry.pax_headers.get(key, "")):
                extended[name] = acls.from_text(text, self._accounts)
        return extended


def _correct_sparse_entry(entry: tarfile.TarInfo, archive: tarfile.TarFile) -> None:
    """Correct what tarfile misreads in a sparse entry with a long name, or with more than 8 GiB of data."""
    extents: list[tuple[int, int]] | None = getattr(entry, "sparse", None)
    if extents is None or not entry.pax_headers:
        return
    headers = entry.pax_headers
    entry.name = headers.get("GNU.sparse.name", entry.name)
    entry.size = int(headers.get("GNU.sparse.realsize") or headers.get("GNU.sparse.size") or entry.size)
    stored = sum(size for _, size in extents)
    archive.offset = entry.offset_data + stored + -stored % tarfile.BLOCKSIZE


def _node_accounts() -> dict[tuple[str, str], int]:
    users = {("user", user.pw_name): user.pw_uid for user in pwd.getpwall()}
    return users | {("group", group.gr_name): group.gr_gid for group in grp.getgrall()}


def unpack(source: Readable, directory: Path) -> dict[str, int]:
    """Unpack and sync an archive, and return the fields of an ImportResult. Raises TransferError, OSError.

    The calling thread stays chrooted.
    """
    chunks: Queue[bytes] = Queue(_CHUNKS_AHEAD)
    failures: list[Exception] = []

    def decompress() -> None:
        try:
            tar = plain(source, exact=True)
            while chunk := tar.read(CHUNK):
                chunks.put(chunk)
        except (Damaged, OSError) as error:
            failures.append(error)
        finally:
            chunks.shutdown()

    unpacker = _VolumeUnpacker(ChunkStream(chunks, None), _node_accounts())
    # Both other threads start before the chroot, so they can still import modules.
    threading.Thread(target=decompress, name="decompress", daemon=True).start()
    with progress.reported(lambda: {"bytes": unpacker.bytes, "files": unpacker.files}), confined(directory):
        try:
            unpacker.unpack()
        except BadLayer as error:
            failures.append(error)
        if failures:
            raise TransferError(f"cannot import the archive: {failures[0]}")
        with tree.opened(Path("/")) as root:
            system.sync_file_system(root)
    return {"bytes": unpacker.bytes, "files": unpacker.files, "written_bytes": unpacker.bytes}


if __name__ == "__main__":
    helper.widen_pipe(sys.stdin)
    try:
        with reusing_large_blocks():
            helper.say(**unpack(sys.stdin.buffer, Path(sys.argv[1])))
    except helper.FAILURES as failure:
        helper.say(**helper.report(failure))
    # A normal exit would wait for the stdin lock, which the decompressing thread may hold.
    os._exit(0)
