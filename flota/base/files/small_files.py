"""Reads and writes whole files with the fewest system calls, for the small files that every container has.

`Path.read_bytes` and `write_bytes` make about twice as many, and each one lets another thread take the GIL.
"""

import os
from pathlib import Path

_CHUNK = 16 << 10


def read(path: Path | str) -> bytes:
    """Return a file's content. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        chunks = []
        while chunk := os.read(descriptor, _CHUNK):
            chunks.append(chunk)
        return b"".join(chunks)
    finally:
        os.close(descriptor)


def write(path: Path | str, data: bytes) -> None:
    """Create a file, or overwrite it in place. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    try:
        write_all(descriptor, data)
    finally:
        os.close(descriptor)


def write_all(descriptor: int, data: bytes | memoryview) -> None:
    """Write everything at the descriptor's position. Raises OSError."""
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def replace(path: Path | str, data: bytes) -> None:
    """Write a file atomically, through PATH.new. It is not synced. Raises OSError."""
    write(f"{path}.new", data)
    os.replace(f"{path}.new", path)
