"""Recreates a layer's original tar, byte for byte, from the directory it was unpacked into.

Images are stored unpacked, but saving or pushing one needs the exact tar whose digest is in the configuration. While a
layer is unpacked, a recipe records everything in its tar that is not file content (headers, padding, whiteouts), and
for each file's content the path it was unpacked to. (The idea is that of Docker's tar-split.)

    entries, compressed with zlib:  B length bytes   |   F length-of-path path offset size

Files are read in a thread that is chrooted into the layer, so no link in it leads outside.
"""

import hashlib
import io
import os
import shutil
import struct
import threading
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO, NamedTuple

from zlib_ng import zlib_ng

from flota.base.files.complete_io import read_at
from flota.base.files.descriptors import Closing
from flota.rpc.errors import FailedPrecondition
from flota.worker.images.layers.chroot_thread import confined

_BYTES, _FILE = b"B", b"F"
_LENGTH = struct.Struct("<I")
_PLACE = struct.Struct("<QQ")
_CHUNK = 1 << 20
# The data is mostly zeros and repetitions: a higher level saves next to nothing.
_LEVEL = 1


class _Reference(NamedTuple):
    """A range of a file in the layer."""

    path: str
    offset: int
    size: int


class Writer:
    """Writes the recipe of a tar to a file that is open for reading and writing. Methods raise OSError."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._zlib = zlib_ng.compressobj(_LEVEL)
        self._pending: list[bytes] = []
        self._size = 0
        # The number of references to files so far.
        self.references = 0

    def data(self, data: bytes | memoryview) -> None:
        """Add literal bytes."""
        if data:
            self._pending.append(bytes(data))
            self._size += len(data)
            if self._size >= _CHUNK:
                self._flush()

    def content(self, path: str, offset: int, size: int) -> None:
        """Add a reference to `size` bytes of a file."""
        self._flush()
        name = os.fsencode(path)
        self._put(_FILE + _LENGTH.pack(len(name)) + name + _PLACE.pack(offset, size))
        self.references += 1

    def close(self) -> None:
        """Finish the recipe."""
        self._flush()
        self._file.write(self._zlib.flush())
        self._file.flush()

    def embed(self, locate: Callable[[str, int], str | None], scratch: str) -> None:
        """Rewrite the finished recipe so that it contains the content of files that are no longer in the layer.

        `locate` takes the path and the number of a reference, and returns the file to embed or None. `scratch` is the
        path for a temporary file.
        """
        with open(scratch, "x+b") as original:
            self._file.seek(0)
            shutil.copyfileobj(self._file, original)
            original.seek(0)
            self._file.seek(0)
            self._file.truncate()
            rewritten, numbers = Writer(self._file), count()
            for entry in _entries(original):
                if isinstance(entry, bytes):
                    rewritten.data(entry)
                elif (location := locate(entry.path, next(numbers))) is None:
                    rewritten.content(*entry)
                else:
                    for part in _content(location, entry.offset, entry.size):
                        rewritten.data(part)
            rewritten.close()

    def _flush(self) -> None:
        if self._pending:
            self._put(_BYTES + _LENGTH.pack(self._size) + b"".join(self._pending))
            self._pending, self._size = [], 0

    def _put(self, data: bytes) -> None:
        self._file.write(self._zlib.compress(data))


def replay(recipe: Path, directory: Path, diff_id: str, write: Callable[[bytes], None], start: int = 0) -> None:
    """Recreate a layer's tar from offset `start`, and pass it to `write` in parts. Blocks.

    Files before `start` are not read, so only the receiver can verify the digest of a resumed tar. Raises
    FailedPrecondition if the digest does not match, OSError, and the errors of `write`.
    """
    failure: list[BaseException] = []
    digest = hashlib.sha256()

    def run() -> None:
        try:
            with recipe.open("rb") as file, confined(directory):
                for part in _parts(file, start):
                    digest.update(part)
                    write(part)
        except BaseException as error:  # noqa: BLE001 - raised again by the thread that waits
            failure.append(error)

    thread = threading.Thread(target=run, name="replay")
    thread.start()
    thread.join()
    if failure:
        raise failure[0]
    if not start and f"sha256:{digest.hexdigest()}" != diff_id:
        raise FailedPrecondition(f"layer {diff_id} cannot be restored: pull or load its image again")


def _entries(file: BinaryIO) -> Iterator[bytes | _Reference]:
    source = _Reader(file)
    while kind := source.read(1):
        (length,) = _LENGTH.unpack(source.read(_LENGTH.size))
        data = source.read(length)
        yield data if kind == _BYTES else _Reference(os.fsdecode(data), *_PLACE.unpack(source.read(_PLACE.size)))


def _parts(file: BinaryIO, start: int) -> Iterator[bytes]:
    for entry in _entries(file):
        size = len(entry) if isinstance(entry, bytes) else entry.size
        skipped = min(start, size)
        start -= skipped
        if skipped == size:
            continue
        if isinstance(entry, bytes):
            yield entry[skipped:]
        else:
            yield from _content(entry.path, entry.offset + skipped, size - skipped)


def _content(path: str, offset: int, size: int) -> Iterator[bytes]:
    with Closing(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NOATIME)) as descriptor:
        while size:
            part = read_at(descriptor, min(size, _CHUNK), offset)
            if not part:
                # The file is shorter than recorded, so the digest will not match.
                return
            yield part
            offset += len(part)
            size -= len(part)


class _Reader:
    """Reads the decompressed recipe. The cost of a read depends on its size, not on the amount of buffered data."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._zlib = zlib_ng.decompressobj()
        self._buffer = io.BytesIO()

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes, or fewer at the end of the recipe."""
        data = self._buffer.read(size)
        while len(data) < size and self._refill():
            data += self._buffer.read(size - len(data))
        return data

    def _refill(self) -> bool:
        """Decompress the next chunk into the buffer. Returns False at the end of the recipe."""
        while not self._zlib.eof:
            compressed = self._zlib.unconsumed_tail or self._file.read(64 << 10)
            if data := self._zlib.decompress(compressed, _CHUNK):
                self._buffer = io.BytesIO(data)
                return True
            if not compressed:
                break
        return False
