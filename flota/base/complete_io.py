"""Reads of users' data that end at the end of the file, or with an error. Blocks.

A short read is not the end of a file: Linux returns the bytes before a bad block, and reports EIO only on the next
call (read(2)). Only a read of no bytes is the end.
"""

import os


def read_at(descriptor: int, length: int, offset: int) -> bytes:
    """Return `length` bytes from `offset`, or fewer only if the file ends there. Raises OSError."""
    data = os.pread(descriptor, length, offset)
    while 0 < len(data) < length and (more := os.pread(descriptor, length - len(data), offset + len(data))):
        data += more
    return data
