"""Reads untrusted tar archives, with limits on their headers and paths.

tarfile reads a whole extended header into memory before it parses it, and keeps the global ones.
"""

import tarfile
from typing import Any

# The limit for one entry's header: names, links, extended attributes, sparse maps. Linux allows 64 KiB of attributes.
LARGEST_HEADER = 1 << 20
MAX_ENTRIES = 5_000_000
# The work for an entry grows with the square of its depth. Linux allows paths of 4,096 bytes.
MAX_DEPTH, MAX_PATH = 256, 4096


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


def check_path(path: str) -> None:
    """Raise HeaderTooLarge if a path is too deep or too long."""
    if path.removeprefix("./").strip("/").count("/") >= MAX_DEPTH:
        raise HeaderTooLarge(f"the path {path[:60]!r}… has more than {MAX_DEPTH} levels")
    if len(path) > MAX_PATH:
        raise HeaderTooLarge(f"the path {path[:60]!r}… has more than {MAX_PATH:,} characters")


class BoundedTar(tarfile.TarFile):
    """A read-only TarFile with header limits. Raises HeaderTooLarge, which is a TarError."""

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
        if entry is not None:
            check_path(entry.name)
            if entry.islnk():
                check_path(entry.linkname)
        return entry
