"""Moves restored files into a volume that is in use. Blocks.

A task may change the volume meanwhile, so its directories are entered by descriptor, and never through a link.
"""

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from flota.rpc.errors import FailedPrecondition
from flota.worker.volumes.transfer import system

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def put_back(restored: Path, data: Path, kept: Callable[[], Path]) -> None:
    """Merge the tree `restored` into `data`. Raises FailedPrecondition before any change, and OSError.

    Each file that is replaced first gets a link in the directory that `kept` returns. All are on one file system.
    """
    root = os.open(data, _DIRECTORY)
    try:
        for _ in _destinations(restored, root, Path()):
            pass
        for directory, path, is_taken in _destinations(restored, root, Path()):
            if is_taken:
                (former := kept() / path).parent.mkdir(parents=True, exist_ok=True)
                with suppress(FileNotFoundError):
                    os.link(path.name, former, src_dir_fd=directory, follow_symlinks=False)
            os.rename(restored / path, path.name, dst_dir_fd=directory)
        system.sync_file_system(root)
    finally:
        os.close(root)


def _destinations(restored: Path, directory: int, below: Path) -> Iterator[tuple[int, Path, bool]]:
    """Yield the open directory and the path of each entry to move, and whether a file has its name."""
    for name in sorted(os.listdir(restored / below)):
        path = below / name
        try:
            is_directory = stat.S_ISDIR(os.lstat(name, dir_fd=directory).st_mode)
        except FileNotFoundError:
            yield directory, path, False
            continue
        if is_directory != stat.S_ISDIR((restored / path).lstat().st_mode):
            where = "the volume, but not in the backup" if is_directory else "the backup, but not in the volume"
            raise FailedPrecondition(f"{str(path)!r} is a directory in {where}: rename it, or use a new volume")
        if not is_directory:
            yield directory, path, True
            continue
        inner = os.open(name, _DIRECTORY, dir_fd=directory)
        try:
            yield from _destinations(restored, inner, path)
        finally:
            os.close(inner)
