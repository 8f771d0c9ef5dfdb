"""A layer that is being downloaded: one task writes its file while the unpacker and other nodes read it.

Readers see unverified data, but reach EOF only after the whole file has matched its digest.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from flota.base.files.complete_io import read_at
from flota.base.monotonic_event import MonotonicEvent
from flota.base.notifier import Notifier
from flota.worker.images.errors import Withdrawn
from flota.worker.images.layers.compression import Readable, plain
from flota.worker.images.registry.partial_blobs import Blob

# Seconds between polls of a file that has not grown. Waking readers at every write would cost more.
POLL = 0.05
# Before verification, a layer may unpack to at most size * _EXPANSION + _ALLOWANCE bytes. Real layers stay far below
# the limit. A layer that exceeds it is unpacked after verification.
_EXPANSION, _ALLOWANCE = 20, 16 << 20


class ArrivingLayer:
    """A layer that is being downloaded, either as `packed` or as `tar`. The caller holds both blobs.

    `packed` is the blob that the manifest names, of `size` bytes (0 = unknown). `tar` is the uncompressed tar, which
    may be the same blob.
    """

    def __init__(self, packed: Blob, tar: Blob, size: int) -> None:
        self.packed = packed
        self.tar = tar
        self.size = size
        # The blob that is being written.
        self.blob: Blob | None = None
        # Whether the download has finished or been abandoned.
        self.ended = False
        self._waiting: set[MonotonicEvent] = set()
        self._changes = Notifier()

    @property
    def is_verified(self) -> bool:
        """Whether the layer is complete and has matched its digest."""
        return self.blob is not None and self.blob.proved

    @property
    def largest_tar(self) -> int:
        """The maximum size in bytes of the uncompressed tar that is accepted before verification."""
        return self.size * _EXPANSION + _ALLOWANCE

    def fill(self, blob: Blob) -> None:
        """Set the blob that is being downloaded. Readers of the other blob fail."""
        self.blob = blob
        self._changes.notify()

    def end(self) -> None:
        """Mark the download as finished or abandoned, and wake all readers."""
        self.ended = True
        self._changes.notify()
        for event in list(self._waiting):
            event.set()

    async def begun(self) -> None:
        """Wait until the download has started. Raises Withdrawn."""
        await self._until(lambda: self.blob is not None)

    async def verified(self) -> None:
        """Wait until the layer is complete and has matched its digest. Raises Withdrawn."""
        await self._until(lambda: self.is_verified)

    def open(self) -> Readable:
        """The file of a verified layer. Raises OSError."""
        assert self.blob is not None
        return self.blob.path.open("rb", buffering=0)

    @contextmanager
    def following(self, offset: int = 0) -> Iterator[Follower]:
        """Provide a reader of the growing file, starting at `offset`. Call `begun` first."""
        assert self.blob is not None
        follower = Follower(self, self.blob, offset)
        try:
            yield follower
        finally:
            follower.close()

    @contextmanager
    def unpacking(self, stop: threading.Event) -> Iterator[Readable]:
        """Provide a blocking reader of the layer's tar. Call `begun` first.

        Reads wait for more data. They raise Withdrawn if the download fails, or if `stop` is set while they wait.
        """
        wake = MonotonicEvent()
        self._waiting.add(wake)
        try:
            with self.following() as follower:
                yield _Bounded(self, plain(_Waiting(follower, wake, stop)))
        finally:
            self._waiting.discard(wake)

    async def _until(self, condition: Callable[[], bool]) -> None:
        await self._changes.wait_for(lambda: condition() or self.ended)
        if not condition():
            raise Withdrawn("the layer was given up")


class Follower:
    """Reads a file that grows."""

    def __init__(self, layer: ArrivingLayer, blob: Blob, offset: int) -> None:
        self.blob = blob
        self._layer = layer
        self._offset = offset
        self._truncations: int | None = None
        self._file: int | None = None

    def poll(self, size: int) -> bytes | None:
        """Return up to `size` bytes, b"" at the verified EOF, or None if no data is ready. Blocks.

        Raises Withdrawn, OSError.
        """
        blob, layer = self.blob, self._layer
        # Take the state before the read, so that it also holds for the data that the read returns.
        ended, proved, truncations = layer.ended, blob.proved, blob.truncations
        data = self._read(size)
        if data and self._truncations is None:
            self._truncations = truncations
        if self._truncations not in (None, blob.truncations):
            raise Withdrawn("the received part of the layer was damaged", damaged=True)
        self._offset += len(data)
        if data or proved:
            return data
        if ended or layer.blob is not blob:
            raise Withdrawn("the layer was given up")
        return None

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)

    def _read(self, size: int) -> bytes:
        if self._file is None:
            proved = self.blob.proved
            try:
                self._file = os.open(self.blob.path, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                if proved:
                    raise Withdrawn("the layer's file was removed") from None
                return b""
        return read_at(self._file, size, self._offset)


class _Waiting:
    """Wraps a Follower so that reads block until data is available."""

    def __init__(self, follower: Follower, wake: MonotonicEvent, stop: threading.Event) -> None:
        self._follower = follower
        self._wake = wake
        self._stop = stop

    def read(self, size: int, /) -> bytes:
        while (data := self._follower.poll(size)) is None:
            if self._stop.is_set():
                raise Withdrawn("the layer is not needed any longer")
            self._wake.wait(POLL)
        return data


class _Bounded:
    """A layer's tar, with a limit on how much may be unpacked before verification."""

    def __init__(self, layer: ArrivingLayer, tar: Readable) -> None:
        self._layer = layer
        self._tar = tar
        self._left = layer.largest_tar

    def read(self, size: int, /) -> bytes:
        data = self._tar.read(size)
        self._left -= len(data)
        if self._left < 0 and not self._layer.is_verified:
            raise Withdrawn("the layer is too large to be unpacked before it is verified")
        return data
