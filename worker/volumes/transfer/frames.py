"""Changes of a tree, and their form on the wire and in the journal."""

import os
import struct
from typing import NamedTuple, Protocol

from flota.worker.volumes.transfer.tree import TransferError

# Of this format. Both sides name theirs when they connect.
VERSION = 1

# A directory, link or special file: `data` has its attributes, `number` its time.
PUT = 1
# Likewise a regular file, which is made anew or changed in place. Its content follows, and then CLOSE.
CREATE, PATCH = 2, 3
# Blocks of one chunk at the offset `number`; in a file with holes, pages of zeros become holes.
DATA, SPARSE_DATA = 4, 5
# The chunk at the offset `number` is a hole.
HOLE = 6
CLOSE, REMOVE = 7, 8
# Around a pass: `number` is its epoch, and then its serial; END has the sender's digest.
BEGIN, END = 9, 10
# From the sender: `number` is the version, `data` the token.
HELLO = 11
# From the receiver: the seed, then each ENTRY that it has and its BLOCKS, then DONE. DONE or FAILED after each pass.
SEED, ENTRY, BLOCKS, DONE, FAILED = 12, 13, 14, 15, 16

# Kind, bytes of path and data, number: 128 bits, as nanoseconds of far years need more than 64.
_HEADER = struct.Struct("<BIIqQ")
_MAX_PATH, LARGEST_DATA = 1 << 20, 16 << 20
_LOW = (1 << 64) - 1


class Change(NamedTuple):
    """One frame."""

    kind: int
    path: str = ""
    number: int = 0
    data: bytes = b""


class Readable(Protocol):
    """A buffered stream."""

    def read(self, size: int, /) -> bytes:
        """Fewer bytes only at the end."""
        ...


def header(change: Change) -> bytes:
    """All of a frame that comes before its data."""
    path = os.fsencode(change.path)
    return _HEADER.pack(change.kind, len(path), len(change.data), change.number >> 64, change.number & _LOW) + path


def read(stream: Readable) -> Change:
    """The next frame. Raises EOFError, TransferError, OSError."""
    kind, path_size, data_size, high, low = _HEADER.unpack(_exactly(stream, _HEADER.size))
    if path_size > _MAX_PATH or data_size > LARGEST_DATA:
        raise TransferError(f"a file's path or attributes are too large ({path_size} and {data_size} bytes)")
    path = os.fsdecode(_exactly(stream, path_size)) if path_size else ""
    return Change(kind, path, high << 64 | low, _exactly(stream, data_size) if data_size else b"")


def _exactly(stream: Readable, size: int) -> bytes:
    data = stream.read(size)
    if len(data) < size:
        raise EOFError
    return data
