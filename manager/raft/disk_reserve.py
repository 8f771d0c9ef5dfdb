"""Preallocates disk space after the end of the log, so that a member can still append when the disk is full.

The blocks belong to the segment's file (fallocate with FALLOC_FL_KEEP_SIZE), and readers do not see them. A separate
file that is deleted on demand would not work, because the process that filled the disk would take the freed space.
"""

import ctypes
import errno
import os
from contextlib import suppress
from pathlib import Path

# The reserve is 1/_SHARE of the disk, up to _MAX_BYTES. It is allocated in _STEPS equal parts.
_SHARE, _MAX_BYTES = 50, 32 << 20
_STEPS = 16
_BLOCK = 4096
_KEEP_SIZE = 1
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate64
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class Reserve:
    """The reserved space of one open segment. Its methods block."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._step = 0
        # The offset up to which the file's blocks are allocated.
        self._end = 0

    def refill(self, size: int) -> bool:
        """Top up the reserve after the first `size` bytes. Return False if the disk is too full for that."""
        try:
            if not self._step:
                disk = os.fstatvfs(self._descriptor)
                total = min(disk.f_blocks * disk.f_frsize // _SHARE, _MAX_BYTES)
                self._step = max(1, total // _STEPS // _BLOCK) * _BLOCK
            self._end = max(self._end, size - size % _BLOCK)
            while self._end + self._step <= size + _STEPS * self._step:
                if _fallocate(self._descriptor, _KEEP_SIZE, self._end, self._step):
                    raise OSError(ctypes.get_errno(), "fallocate")
                self._end += self._step
        except OSError as error:
            # Ignore other errors: some file systems cannot preallocate, and real faults surface at the next write.
            return error.errno not in (errno.ENOSPC, errno.EDQUOT)
        return True


def release(segment: Path) -> None:
    """Free the reserve of a segment that gets no more records. Blocks."""
    # If truncating fails, the space is freed when the segment is deleted.
    with suppress(OSError):
        os.truncate(segment, segment.stat().st_size)
