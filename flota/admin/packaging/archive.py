"""Writes the format of deb(5): an ar archive of a version and two tar archives. The same input gives the same bytes."""

import io
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from compression import zstd
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

_COMPRESSION: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 9,
    zstd.CompressionParameter.checksum_flag: 1,
    zstd.CompressionParameter.nb_workers: 2,
}


class File(NamedTuple):
    """A regular file, given as bytes or as the path to read them from."""

    content: bytes | Path
    is_executable: bool = False

    @property
    def size(self) -> int:
        return len(self.content) if isinstance(self.content, bytes) else self.content.stat().st_size

    def open(self) -> IO[bytes]:
        return io.BytesIO(self.content) if isinstance(self.content, bytes) else self.content.open("rb")


class Link(NamedTuple):
    """A symbolic link."""

    target: str


def write_deb(path: Path, control: Mapping[str, File], data: Mapping[str, File | Link], modified: int) -> None:
    """Write a .deb file. Keys are relative paths, directories are implied, and root owns everything. Raises OSError."""
    with path.open("wb") as deb:
        deb.write(b"!<arch>\n")
        _add_member(deb, "debian-binary", io.BytesIO(b"2.0\n"), modified)
        for name, entries in (("control.tar.zst", control), ("data.tar.zst", data)):
            with tempfile.TemporaryFile(dir=path.parent) as member:
                with zstd.ZstdFile(member, "w", options=_COMPRESSION) as compressed:
                    _write_tar(compressed, entries, modified)
                _add_member(deb, name, member, modified)


def _add_member(deb: IO[bytes], name: str, content: IO[bytes], modified: int) -> None:
    size = content.seek(0, io.SEEK_END)
    content.seek(0)
    deb.write(f"{name:16}{modified:<12}{0:<6}{0:<6}{100644:<8}{size:<10}`\n".encode())
    shutil.copyfileobj(content, deb)
    deb.write(b"\n" * (size % 2))


def _write_tar(target: zstd.ZstdFile, entries: Mapping[str, File | Link], modified: int) -> None:
    directories = {str(parent) for name in entries for parent in PurePosixPath(name).parents}
    # dpkg does not read PAX headers.
    with tarfile.open(fileobj=target, mode="w|", format=tarfile.GNU_FORMAT) as tar:
        # Write links last, as dpkg-deb does, so that their targets already exist.
        for name in sorted([*directories, *entries], key=lambda name: (isinstance(entries.get(name), Link), name)):
            info, entry = tarfile.TarInfo("." if name == "." else f"./{name}"), entries.get(name)
            info.mtime, info.uname, info.gname = modified, "root", "root"
            if entry is None:
                info.type, info.mode = tarfile.DIRTYPE, 0o755
                tar.addfile(info)
            elif isinstance(entry, Link):
                info.type, info.mode, info.linkname = tarfile.SYMTYPE, 0o777, entry.target
                tar.addfile(info)
            else:
                info.size, info.mode = entry.size, 0o755 if entry.is_executable else 0o644
                with entry.open() as content:
                    tar.addfile(info, content)
