"""Finds the files that a command has left in an anonymous volume, which replaces a volume that it lacks. Blocks."""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from flota.base.files import path_checks
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.rootfs import ContainerPaths


def directories_with_files(paths: ContainerPaths, number: int, target: str) -> dict[str, str]:
    """Find the files that the image lacks in the mount with this index, and in the VOLUMEs below it.

    Return the number of each directory that has some, by its path in the container. Raises OSError.
    """
    volumes = paths.state / "volumes"
    target = mount_config.target(target)
    directories = {target: volumes / str(number) / "_data"}
    for mount in json.loads(paths.config.read_text())["mounts"]:
        source = Path(mount.get("source", ""))
        if source.is_relative_to(volumes) and mount["destination"].startswith(f"{target}/"):
            directories[mount["destination"]] = source
    return {path: data.parent.name for path, data in directories.items() if any(_written(paths, path, data))}


def drop_unwritten(paths: ContainerPaths, path: str, data: Path) -> None:
    """Delete the image's files and Python's cache from the directory of the VOLUME at `path`. Raises OSError."""
    written = set(_written(paths, path, data))
    for folder, _, names in path_checks.walk(data):
        for file in {Path(folder, name) for name in names} - written:
            file.unlink()


def _written(paths: ContainerPaths, path: str, data: Path) -> Iterator[Path]:
    content, created_at = rootfs_paths.resolve(paths.rootfs, path), Record.written_at(paths.bundle)
    return (file for file in _files(data) if _is_written(file.lstat(), content / file.relative_to(data), created_at))


def _files(data: Path) -> Iterator[Path]:
    for folder, subfolders, names in path_checks.walk(data):
        subfolders[:] = [name for name in subfolders if name != "__pycache__"]
        yield from (Path(folder, name) for name in names)


def _is_written(file: os.stat_result, in_image: Path, created_at: int) -> bool:
    if not (stat.S_ISREG(file.st_mode) or stat.S_ISLNK(file.st_mode)):
        return False
    try:
        original = in_image.lstat()
    except FileNotFoundError, NotADirectoryError:
        # A mount point is an empty file that is older than the container.
        return file.st_size > 0 or file.st_ctime_ns > created_at
    # Entrypoints often change the owner of the image's files, which writes no data.
    return file.st_ctime_ns > created_at and (file.st_size, file.st_mtime_ns) != (
        original.st_size,
        original.st_mtime_ns,
    )
