"""Read-only access to the files in a tar or a directory, and to a byte range of a file."""

import os
import tarfile
from typing import BinaryIO, Protocol

from flota.base.files.complete_io import read_at
from flota.base.files.tars import BoundedTar
from flota.worker.images.errors import BadImage
from flota.worker.images.layers.compression import Readable


class Contents(Protocol):
    """A collection of files that can be opened by name."""

    def open(self, name: str) -> Readable | None:
        """The file `name`, read from its beginning; None if it does not exist."""
        ...


class Extent:
    """A byte range of an open file, with its own read position."""

    def __init__(self, file: BinaryIO, offset: int = 0, size: int | None = None) -> None:
        """A `size` of None extends the range to the end of the file."""
        self._file = file
        self._at = offset
        self._end = os.fstat(file.fileno()).st_size if size is None else offset + size

    def read(self, size: int, /) -> bytes:
        """Return at most `size` bytes; empty at the end of the range."""
        data = read_at(self._file.fileno(), min(size, self._end - self._at), self._at)
        self._at += len(data)
        return data


class TarContents:
    """The files in a plain tar, which must stay open."""

    def __init__(self, file: BinaryIO) -> None:
        """Raises BadImage."""
        self._file = file
        self._places: dict[str, tuple[int, int]] = {}
        self._links: dict[str, str] = {}
        file.seek(0)
        try:
            archive = BoundedTar(fileobj=file, encoding="utf-8", errors="surrogateescape")
            while (entry := archive.next()) is not None:
                # tarfile would keep every entry in memory.
                archive.members.clear()  # type: ignore[attr-defined]
                self._note(entry)
        except tarfile.TarError as error:
            raise BadImage(f"not a tar archive: {error}") from None

    def open(self, name: str) -> Readable | None:
        """Open a file, following links, which Docker's old archives use."""
        name = os.path.normpath(name)
        for _ in range(len(self._links) + 1):
            if name not in self._links:
                break
            name = self._links[name]
        place = self._places.get(name)
        return Extent(self._file, *place) if place is not None else None

    def _note(self, entry: tarfile.TarInfo) -> None:
        name = os.path.normpath(entry.name)
        if entry.isreg():
            self._places[name] = entry.offset_data, entry.size
        elif entry.issym():
            self._links[name] = os.path.normpath(os.path.join(os.path.dirname(name), entry.linkname))
        elif entry.islnk():
            self._links[name] = os.path.normpath(entry.linkname)
