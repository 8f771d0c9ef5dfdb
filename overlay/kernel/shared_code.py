"""Copies of a library in memory share its code and constants with the file that they are copies of.

A copy is loaded for the sake of its own variables (libnftables.py), which are a tenth of it. The rest, 0.8 MiB, is
never written to: it is mapped from the file instead, and the copy's pages are given back. Formats: elf(5).
"""

import ctypes
import mmap
import struct
from collections.abc import Iterator
from typing import NamedTuple

_ELF64 = b"\x7fELF\x02"
_LOADED, _EXECUTABLE, _WRITABLE = 1, 1, 2
_MAP_FIXED = 0x10
# fallocate(2)
_KEEP_SIZE, _PUNCH_HOLE = 1, 2


class _Segment(NamedTuple):
    """A part of the file that is loaded, in whole pages."""

    offset: int
    address: int
    size: int
    flags: int


def share(content: bytes, original: int, copy: int, base: int) -> None:
    """`copy` has the `content` of the file `original` (both descriptors), and was loaded to `base`."""
    library = ctypes.CDLL(None, use_errno=True)
    library.mmap.restype = ctypes.c_void_p
    library.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
    library.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
    for segment in _constant(content):
        access = mmap.PROT_READ | (mmap.PROT_EXEC if segment.flags & _EXECUTABLE else 0)
        at = base + segment.address
        if library.mmap(at, segment.size, access, mmap.MAP_PRIVATE | _MAP_FIXED, original, segment.offset) != at:
            # The copy's own pages stay in use.
            return
        library.fallocate(copy, _KEEP_SIZE | _PUNCH_HOLE, segment.offset, segment.size)


def _constant(content: bytes) -> Iterator[_Segment]:
    """The segments that the loader does not write to. A page at the end that another segment begins in is left out."""
    if not content.startswith(_ELF64):
        return
    (start,) = struct.unpack_from("=Q", content, 32)
    size, count = struct.unpack_from("=HH", content, 54)
    for number in range(count):
        kind, flags, offset, address, _, length = struct.unpack_from("=IIQQQQ", content, start + number * size)
        whole = (offset + length) // mmap.PAGESIZE * mmap.PAGESIZE - offset // mmap.PAGESIZE * mmap.PAGESIZE
        if kind == _LOADED and not flags & _WRITABLE and whole > 0:
            before = offset % mmap.PAGESIZE
            yield _Segment(offset - before, address - before, whole, flags)
