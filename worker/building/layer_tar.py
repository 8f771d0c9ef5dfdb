"""Writes the upper directory of an overlay as a layer's tar (OCI image specification, layer.md)."""

import hashlib
import os
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from flota.base.files.complete_io import read_attribute
from flota.base.files.fingerprints import CAPABILITY, capability_of
from flota.worker.files.overlayfs import OPAQUE, is_whiteout

_CHUNK = 1 << 20
_WHITEOUT = ".wh."
_TYPES = {
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFCHR: tarfile.CHRTYPE,
    stat.S_IFBLK: tarfile.BLKTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
}


def write_layer(upper: Path, file: BinaryIO) -> str:
    """Write the tar and return its digest. `upper` must not change meanwhile. Blocks. Raises ValueError, OSError."""
    digest = hashlib.sha256()
    for part in _parts(upper):
        digest.update(part)
        file.write(part)
    file.flush()
    return f"sha256:{digest.hexdigest()}"


def _parts(upper: Path) -> Iterator[bytes]:
    # Inode → first name, for files with hard links.
    linked: dict[int, str] = {}
    waiting = sorted(os.listdir(upper), reverse=True)
    while waiting:
        name = waiting.pop()
        path = f"{upper}/{name}"
        folder, slash, base = name.rpartition("/")
        status = os.lstat(path)
        if base.startswith(_WHITEOUT):
            raise ValueError(f"/{name}: in an image no name can begin with {_WHITEOUT}")
        if is_whiteout(status):
            yield _header(tarfile.TarInfo(f"{folder}{slash}{_WHITEOUT}{base}"))
            continue
        if stat.S_ISSOCK(status.st_mode):
            continue
        entry = _entry(name, path, status)
        if status.st_nlink > 1 and not entry.isdir() and (first := linked.setdefault(status.st_ino, name)) != name:
            entry.type, entry.linkname, entry.size = tarfile.LNKTYPE, first, 0
        yield _header(entry)
        if entry.isdir():
            if read_attribute(path, OPAQUE) == b"y":
                yield _header(tarfile.TarInfo(f"{name}/.wh..wh..opq"))
            waiting += sorted((f"{name}/{one}" for one in os.listdir(path)), reverse=True)
        elif entry.size:
            with open(path, "rb", buffering=0) as content:
                while part := content.read(min(entry.size, _CHUNK)):
                    yield part
            yield bytes(-entry.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _entry(name: str, path: str, status: os.stat_result) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.type = _TYPES[stat.S_IFMT(status.st_mode)]
    entry.mode, entry.uid, entry.gid = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid
    entry.mtime = int(status.st_mtime)
    if entry.isreg():
        entry.size = status.st_size
        if capability := capability_of(path):
            entry.pax_headers = {f"SCHILY.xattr.{CAPABILITY}": capability.decode("utf-8", "surrogateescape")}
    elif entry.issym():
        entry.linkname = os.readlink(path)
    elif entry.isdev():
        entry.devmajor, entry.devminor = os.major(status.st_rdev), os.minor(status.st_rdev)
    return entry


def _header(entry: tarfile.TarInfo) -> bytes:
    return entry.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
