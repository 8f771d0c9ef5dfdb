"""A file with a bad block, for code that runs in the test's process."""

import errno
import os


def spoil(monkeypatch, path, bad_offset):
    """Answer reads of the file as Linux does for a bad block: first with the bytes before it, and then with EIO."""
    pread, preadv = os.pread, os.preadv

    def readable(descriptor, length, offset):
        if os.readlink(f"/proc/self/fd/{descriptor}") != str(path) or not offset <= bad_offset < offset + length:
            return length
        if offset == bad_offset:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return bad_offset - offset

    def read(descriptor, length, offset):
        return pread(descriptor, readable(descriptor, length, offset), offset)

    def read_into(descriptor, buffers, offset):
        length = readable(descriptor, len(buffers[0]), offset)
        return min(length, preadv(descriptor, buffers, offset))

    monkeypatch.setattr(os, "pread", read)
    monkeypatch.setattr(os, "preadv", read_into)
