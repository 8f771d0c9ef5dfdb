"""Reads untrusted tar archives, with limits on the memory for their headers.

tarfile reads a whole extended header into memory before it parses it, and keeps the global ones.
"""

import tarfile
from typing import Any

# Of one entry: names, links, extended attributes, maps of sparse files. Linux has 64 KiB for a file's attributes.
LARGEST_HEADER = 1 << 20
MAX_ENTRIES = 5_000_000


class HeaderTooLarge(tarfile.TarError):
    """The message is for users."""


class _Source:
    """What a tar is read from. `left` are the bytes that may still be read of it."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self.left: int | None = None
        self.seek = file.seek
        self.tell = file.tell

    def read(self, size: int) -> bytes:
        if self.left is not None:
            self.left -= size
            if self.left < 0:
                raise HeaderTooLarge(f"the header of an entry is larger than {LARGEST_HEADER >> 20} MiB")
        data: bytes = self._file.read(size)
        return data

    def close(self) -> None:
        self._file.close()


class BoundedTar(tarfile.TarFile):
    """For reading. Raises HeaderTooLarge, a TarError."""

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
        if sum(len(key) + len(value) for key, value in self.pax_headers.items()) > LARGEST_HEADER:
            raise HeaderTooLarge(f"its global headers are larger than {LARGEST_HEADER >> 20} MiB")
        return entry
