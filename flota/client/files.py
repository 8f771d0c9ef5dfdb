"""Reads the user's files within a limit."""

import errno
import os

# The limit of every file that has no lower one of its own. docs/reference/cli.md lists them.
MAX_FILE_BYTES = 16 << 20


def read_file(path: str | os.PathLike[str]) -> bytes:
    """Return a file's content. Raises OSError, also if the file is too large."""
    with open(path, "rb") as file:
        content = file.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, f"too large: at most {MAX_FILE_BYTES >> 20}MiB are allowed", str(path))
    return content
