"""Presents chunks from another thread as a forward-only file, without copying. Implements only what tarfile needs."""

import os
from queue import Queue, ShutDown

from flota.worker.images.errors import BadLayer
from flota.worker.images.layers import tar_split

CHUNK = 1 << 20


class ChunkStream:
    """A file-like view of a queue of chunks. `seek` and `read` only move forwards, and `copy` writes to a descriptor.

    The queue's shutdown marks EOF.
    """

    def __init__(self, chunks: Queue[bytes], writer: tar_split.Writer | None) -> None:
        self._chunks = chunks
        self._writer = writer
        self._now = memoryview(b"")
        self._at = 0
        self._before = 0
        # The bytes read last.
        self.last = b""

    def tell(self) -> int:
        return self._before + self._at

    def seek(self, position: int) -> None:
        count = position - self.tell()
        if count < 0:
            raise BadLayer("its entries overlap")
        while count > 0 and (part := self._part(count)):
            count -= len(part)
            if self._writer is not None:
                self._writer.data(part)

    def read(self, size: int) -> bytes:
        self.last = bytes(self._part(size))
        while len(self.last) < size and (more := self._part(size - len(self.last))):
            self.last += more
        if self._writer is not None:
            self._writer.data(self.last)
        return self.last

    def copy(self, target: int, path: str, offset: int, size: int) -> None:
        """Write the next `size` bytes to descriptor `target`. `path` and `offset` locate them for the tar recipe."""
        if self._writer is not None:
            self._writer.content(path, offset, size)
        while size:
            part = self._part(size)
            if not part:
                raise BadLayer("the archive ends too early")
            size -= len(part)
            while part:
                part = part[os.write(target, part) :]

    def finish(self) -> None:
        """Read the data after the last entry. Raises OSError."""
        while part := self._part(CHUNK):
            if self._writer is not None:
                self._writer.data(part)
        if self._writer is not None:
            self._writer.close()

    def _part(self, size: int) -> memoryview:
        """Return up to `size` bytes of the current chunk; empty at EOF."""
        if self._at == len(self._now):
            try:
                self._now = memoryview(self._chunks.get())
            except ShutDown:
                self._now = memoryview(b"")
            self._before += self._at
            self._at = 0
        part = self._now[self._at : self._at + size]
        self._at += len(part)
        return part
