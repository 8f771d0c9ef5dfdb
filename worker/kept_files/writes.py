"""Finds what tasks have written to an implicit volume. Functions block, and raise OSError."""

import errno
import os
from contextlib import suppress
from pathlib import Path, PurePosixPath

from flota.base.files.path_checks import walk
from flota.worker.kept_files.listing import LIST, NEW, Entry, read_listing


def has_writes(data: Path) -> bool:
    """Whether a file with content is not the image's. Mount points, sockets and empty lock files do not count.

    Nor does Python's cache of the image's code.
    """
    files = read_listing(data).files
    try:
        for folder, subfolders, names in walk(data):
            subfolders[:] = [name for name in subfolders if not (files and name == "__pycache__")]
            above = f"{os.path.relpath(folder, data)}/".removeprefix("./")
            for name in names:
                with suppress(FileNotFoundError):
                    if _is_written(f"{folder}/{name}", files.get(above + name)) and above + name not in (LIST, NEW):
                        return True
    except OSError as error:
        # A program can nest folders deeper than a path reaches. They may hold files.
        if error.errno == errno.ENAMETOOLONG:
            return True
        raise
    return False


def has_edits(data: Path) -> bool:
    """Whether a task has written to a file of the image."""
    files = read_listing(data).files
    folders = set(map(os.path.dirname, files))
    folders |= {str(above) for folder in folders for above in PurePosixPath(folder).parents}
    for folder, subfolders, names in walk(data):
        above = os.path.relpath(folder, data)
        subfolders[:] = [name for name in subfolders if os.path.normpath(f"{above}/{name}") in folders]
        for path in (os.path.normpath(f"{above}/{name}") for name in names):
            with suppress(FileNotFoundError):
                if path in files and _is_written(f"{data}/{path}", files[path]):
                    return True
    return False


def _is_written(file: str, known: Entry | None) -> bool:
    status = os.lstat(file)
    is_known = known is not None and (known.size, known.mtime_ns) == (status.st_size, status.st_mtime_ns)
    return bool(status.st_size) and not is_known
