"""Reads untrusted tar archives, with limits on the memory for their headers.

tarfile reads a whole extended header into memory before it parses it, and keeps the global ones.
"""

import struct
import tarfile
from typing import Any, Self

# The limit for one entry's header: names, links, extended attributes, sparse maps. Linux allows 64 KiB of attributes.
LARGEST_HEADER = 1 << 20
MAX_ENTRIES = 5_000_000
# A ustar header (pax(1), "ustar Interchange Format"), without its magic and version.
_HEADER = struct.Struct("100s8s8s8s12s12s8sc100s8x32s32s8s8s155s12x")
_TYPE_AT = 156


class HeaderTooLarge(tarfile.TarError):
    """A tar's headers exceed the limits. The message is for users."""


class _Source:
    """Wraps a tar's file with a read budget. `left` is the remaining number of bytes, or None for no limit."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self.left: int | None = None
        self.seek = file.seek
        self.tell = file.tell

    def read(self, size: int) -> bytes:
        if self.left is not None:
            self.left -= size
            if self.left < 0:
                raise HeaderTooLarge(f"the header of an entry is larger than {LARGEST_HEADER >> 20}MiB")
        data: bytes = self._file.read(size)
        return data

    def close(self) -> None:
        self._file.close()


class _Entry(tarfile.TarInfo):
    """Parses the common header of a regular file over twice as fast as tarfile, which handles all other headers."""

    __slots__ = ()

    @classmethod
    def frombuf(cls, buf: bytes | bytearray, encoding: str, errors: str) -> Self:
        if len(buf) != _HEADER.size or buf[_TYPE_AT] != tarfile.REGTYPE[0]:
            return super().frombuf(buf, encoding, errors)
        name, mode, uid, gid, size, time, checksum, _, link, user, group, major, minor, prefix = _HEADER.unpack(buf)
        entry = cls()
        try:
            entry.mode, entry.uid, entry.gid, entry.size, entry.mtime, entry.chksum, entry.devmajor, entry.devminor = [
                int(one.rstrip(b"\0 ") or b"0", 8) for one in (mode, uid, gid, size, time, checksum, major, minor)
            ]
        except ValueError:
            return super().frombuf(buf, encoding, errors)
        # The checksum's own field counts as spaces.
        if entry.chksum != sum(buf) - sum(checksum) + len(checksum) * ord(" "):
            return super().frombuf(buf, encoding, errors)
        entry.name, entry.linkname, entry.uname, entry.gname, folder = [
            one.partition(b"\0")[0].decode(encoding, errors) for one in (name, link, user, group, prefix)
        ]
        if folder:
            entry.name = f"{folder}/{entry.name}"
        return entry


class BoundedTar(tarfile.TarFile):
    """A read-only TarFile with header limits. Raises HeaderTooLarge, which is a TarError."""

    tarinfo = _Entry

    def __init__(self, name: Any = None, mode: Any = "r", fileobj: Any = None, **more: Any) -> None:
        self._source = _Source(fileobj)
        self._entries = 0
        super().__init__(name, mode, self._source, **more)  # type: ignore[arg-type]

    def next(self) -> tarfile.TarInfo | None:
        """The next entry."""
        self._source.left = LARGEST_HEADER
        try:
            entry = super().next()
        except RecursionError:
            raise HeaderTooLarge("an entry has hundreds of headers") from None
        finally:
            self._source.left = None
        self._entries += 1
        if self._entries > MAX_ENTRIES:
            raise HeaderTooLarge(f"it has more than {MAX_ENTRIES:,} entries")
        if self.pax_headers and sum(len(key) + len(value) for key, value in self.pax_headers.items()) > LARGEST_HEADER:
            raise HeaderTooLarge(f"its global headers are larger than {LARGEST_HEADER >> 20}MiB")
        return entry
