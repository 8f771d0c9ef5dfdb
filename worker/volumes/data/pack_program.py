"""The helper process that writes a directory as a tar archive to its standard output.

    python -m flota.worker.volumes.data.pack_program DIRECTORY

A line of JSON with the files' size precedes the archive. An error is a line of JSON on standard error.
The end marker is written only if no file has changed meanwhile, so that an inconsistent archive counts as truncated.

The format is pax (pax(1)), with GNU tar's records for extended attributes, ACLs and holes (sparse format 1.0). tarfile
writes none of the last, and marks binary values with a record about which GNU tar warns.
"""

import errno
import json
import os
import stat
import sys
import tarfile
from pathlib import Path
from typing import BinaryIO

from flota.base.files.complete_io import read_at
from flota.base.files.descriptors import Closing
from flota.base.processes.own_memory import reusing_large_blocks
from flota.worker.kept_files import list_files, older_lists
from flota.worker.volumes import storage_markers
from flota.worker.volumes.data import acls, changes
from flota.worker.volumes.transfer import attributes, helper, tree
from flota.worker.volumes.transfer.tree import ROOT, TransferError

_CHUNK = 1 << 20
_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
    stat.S_IFCHR: tarfile.CHRTYPE,
    stat.S_IFBLK: tarfile.BLKTYPE,
}
# The first values that do not fit into the fields of a ustar header.
_LIMITS = {"uid": 8**7, "gid": 8**7, "size": 8**11}
_MAX_NAME = 99
# Small holes are written as zeros until a file has no more extents than this, so that its map fits a reader's limit.
_MAX_EXTENTS = 20_000
_CHANGED = "the volume was changed during the export, as by a task that started: run the command again"

type Records = dict[str, bytes]
# The offset and size of a part of a file that is no hole.
type Extent = tuple[int, int]


def pack(root: Path, output: BinaryIO) -> None:
    """Write the archive. Sockets are left out, because tar has no type for them. Raises TransferError, OSError."""
    began = changes.now()
    output.write(json.dumps({"total_bytes": tree.measure(root)[0]}).encode() + b"\n")
    first_names: dict[tuple[int, int], str] = {}
    with tree.opened(root) as descriptor:
        for path, parent, name, status in tree.walk(descriptor):
            if stat.S_ISSOCK(status.st_mode):
                continue
            member = first = ROOT if path == ROOT else f"./{path}"
            if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
                first = first_names.setdefault((status.st_dev, status.st_ino), member)
            try:
                with Closing(tree.pin(parent, name)) as pinned:
                    _write_entry(output, member, first, pinned)
            except OSError as error:
                tree.raise_if_unreadable(error, path)
                reason = f"{path[:200]!r} cannot be read: {error.strerror}"
                raise TransferError(_CHANGED if error.errno in tree.GONE else reason) from None
    _write_list(output, root)
    if changes.has_changed(root, began):
        raise TransferError(_CHANGED)
    output.write(bytes(2 * tarfile.BLOCKSIZE))


def _write_list(output: BinaryIO, root: Path) -> None:
    """Add the list of an implicit volume, so that an import can tell the code from the task's files."""
    with list_files.opened(root) as file:
        if not file.is_outside():
            return
        content = older_lists.encode(file.read())
    entry = tarfile.TarInfo(f"./{older_lists.PATH}")
    entry.mode, entry.size = 0o600, len(content)
    output.write(_header(entry, {}) + _padded(content))


def _write_entry(output: BinaryIO, name: str, first_name: str, pinned: int) -> None:
    status = os.fstat(pinned)
    if stat.S_ISSOCK(status.st_mode):
        raise TransferError(_CHANGED)
    entry, records = tarfile.TarInfo(name), _attribute_records(pinned, status)
    entry.type, entry.mode = _TYPES[stat.S_IFMT(status.st_mode)], stat.S_IMODE(status.st_mode)
    entry.uid, entry.gid = status.st_uid, status.st_gid
    entry.mtime = min(max(0, status.st_mtime_ns // 10**9), _LIMITS["size"] - 1)
    seconds, nanoseconds = divmod(abs(status.st_mtime_ns), 10**9)
    records["mtime"] = f"{'-' if status.st_mtime_ns < 0 else ''}{seconds}.{nanoseconds:09}".encode()
    if first_name != name:
        entry.type, entry.linkname = tarfile.LNKTYPE, first_name
    elif entry.issym():
        entry.linkname = os.readlink("", dir_fd=pinned)
    elif entry.isdev():
        entry.devmajor, entry.devminor = os.major(status.st_rdev), os.minor(status.st_rdev)
    if not entry.isreg():
        output.write(_header(entry, records))
        return
    with Closing(os.open(tree.path_of(pinned), os.O_RDONLY | os.O_CLOEXEC | os.O_NOATIME)) as file:
        _write_file(output, entry, records, file, status.st_size)


def _attribute_records(pinned: int, status: os.stat_result) -> Records:
    extended = attributes.unpack(attributes.read(tree.path_of(pinned), status)).extended
    records = {
        "SCHILY.xattr." + name.replace("%", "%25").replace("=", "%3D"): value
        for name, value in extended.items()
        if not storage_markers.is_own(name)
    }
    for key, name in acls.ATTRIBUTES.items():
        if name in extended:
            records[key] = acls.to_text(extended[name]).encode()
    return records


def _write_file(output: BinaryIO, entry: tarfile.TarInfo, records: Records, file: int, size: int) -> None:
    extents, hole_map = _extents(file, size), b""
    stored = sum(length for _, length in extents)
    if stored < size:
        # An empty extent at the end gives GNU tar the file's size.
        lines = [len(extents) + 1, *(number for extent in extents for number in extent), size, 0]
        hole_map = _padded("".join(f"{number}\n" for number in lines).encode())
        records["GNU.sparse.major"], records["GNU.sparse.minor"] = b"1", b"0"
        records["GNU.sparse.name"] = os.fsencode(entry.name)
        records["GNU.sparse.realsize"] = str(size).encode()
        # A reader without this format gets the map and the data under another name.
        entry.name = "./GNUSparseFile.0/data"
    entry.size = len(hole_map) + stored
    output.write(_header(entry, records) + hole_map)
    for offset, length in extents:
        for at in range(offset, offset + length, _CHUNK):
            wanted = min(_CHUNK, offset + length - at)
            if len(data := read_at(file, wanted, at)) < wanted:
                raise TransferError(_CHANGED)
            output.write(data)
    output.write(bytes(-stored % tarfile.BLOCKSIZE))


def _extents(file: int, size: int) -> list[Extent]:
    """Return the parts of a file that are not holes."""
    extents: list[Extent] = []
    smallest_hole = end = 0
    while end < size:
        try:
            begin = os.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            break
        end = os.lseek(file, begin, os.SEEK_HOLE)
        _append(extents, (begin, end - begin), smallest_hole)
        while len(extents) > _MAX_EXTENTS:
            smallest_hole = 2 * smallest_hole or tarfile.BLOCKSIZE
            separate, extents = extents, []
            for extent in separate:
                _append(extents, extent, smallest_hole)
    return extents


def _append(extents: list[Extent], extent: Extent, smallest_hole: int) -> None:
    if extents and extent[0] - sum(extents[-1]) < smallest_hole:
        begin = extents.pop()[0]
        extent = begin, sum(extent) - begin
    extents.append(extent)


def _header(entry: tarfile.TarInfo, records: Records) -> bytes:
    """Return an entry's pax header and its ustar header. Values that do not fit the latter move to the former."""
    for field, limit in _LIMITS.items():
        if (number := getattr(entry, field)) >= limit:
            records[field] = str(number).encode()
            setattr(entry, field, 0)
    for field, key in (("name", "path"), ("linkname", "linkpath")):
        if len(text := os.fsencode(getattr(entry, field))) > _MAX_NAME:
            records[key] = text
            setattr(entry, field, os.fsdecode(text[:_MAX_NAME]))
    body = b"".join(_record(key, value) for key, value in records.items())
    extended = tarfile.TarInfo("./PaxHeader")
    extended.type, extended.size = tarfile.XHDTYPE, len(body)
    return extended.tobuf(tarfile.USTAR_FORMAT) + _padded(body) + entry.tobuf(tarfile.USTAR_FORMAT)


def _record(key: str, value: bytes) -> bytes:
    """Return "LENGTH KEY=VALUE\\n", where the length includes its own digits."""
    rest = b" " + os.fsencode(key) + b"=" + value + b"\n"
    digits = len(str(len(rest) + len(str(len(rest)))))
    return str(len(rest) + digits).encode() + rest


def _padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % tarfile.BLOCKSIZE)


if __name__ == "__main__":
    helper.widen_pipe(sys.stdout)
    try:
        with reusing_large_blocks(), open(sys.stdout.fileno(), "wb", _CHUNK) as stdout:
            pack(Path(sys.argv[1]), stdout)
    except helper.FAILURES as failure:
        sys.exit(json.dumps(helper.report(failure)))
