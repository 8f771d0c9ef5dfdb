"""Marks the older versions of the files in saved volumes, and deletes them when their disk is nearly full.

A merge renames one of two files with the same name to NAME.~NUMBER~ (merging.py). A program may use such names too, so
only a file with the mark counts as a version. The volumes of earlier releases have no marks.
"""

import os
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from flota.base.background import in_thread
from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import walk
from flota.specs.volumes.kept_names import is_merged, original_of, service_of_saved
from flota.specs.volumes.volume_labels import DELETED_VERSIONS
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import storage_markers
from flota.worker.volumes.store import Volume, Volumes

VERSION = re.compile(r"(.*)\.~([1-9][0-9]{0,17})~", re.DOTALL)
# Its value is a flag and the file's original name. The flag says that the file was newer than the one with that name.
_MARK = storage_markers.ATTRIBUTE.replace(".mark", ".version-of")
_NEWER, _OLDER = b">", b"<"


class OlderVersion(NamedTuple):
    # The ctime, which is when the file was renamed.
    since: int
    volume: str
    path: str
    inode: int
    is_newer: bool


def mark(file: str, name: str, *, is_newer: bool) -> None:
    """Mark a regular file as a version of `name`. Where that fails, the file is never deleted. Blocks."""
    with suppress(OSError):
        os.setxattr(file, _MARK, (_NEWER if is_newer else _OLDER) + os.fsencode(name), follow_symlinks=False)


def find(volumes: Volumes) -> list[OlderVersion]:
    """Return the versions that may be deleted, the oldest first. Blocks. Raises OSError."""
    names = [volume.name for volume in volumes.all() if _collects_versions(volume)]
    return sorted(one for name in names for one in _spare(name, volumes.mountpoint(name)))


async def give_way(volumes: Volumes, versions: Iterable[OlderVersion], has_room: Callable[[], bool]) -> None:
    """Delete the versions in order until the disk `has_room`, which may block. Raises OSError."""

    def delete() -> dict[str, int]:
        deleted = defaultdict[str, int](int)
        for version in versions:
            if has_room():
                break
            with suppress(OSError):
                deleted[version.volume] += _delete(volumes.mountpoint(version.volume), version)
        return deleted

    def count(name: str, deleted: int) -> None:
        if deleted and (volume := volumes.get(name)) is not None and _collects_versions(volume):
            earlier = volume.labels[DELETED_VERSIONS]
            total = deleted + (int(earlier) if earlier.isdecimal() else 0)
            volumes.write(replace(volume, labels={**volume.labels, DELETED_VERSIONS: str(total)}))
            volumes.changed()

    for name, deleted in (await in_thread(delete)).items():
        async with volumes.lock(name):
            await in_thread(count, name, deleted)


def _collects_versions(volume: Volume) -> bool:
    """A restore of such a volume, and its former state, have the same labels under another name."""
    original = original_of(volume.name)
    is_of_replaced_files = bool(original) and not (original_of(original) or service_of_saved(original))
    return DELETED_VERSIONS in volume.labels and (is_merged(volume.name) or is_of_replaced_files)


def _spare(volume: str, data: Path) -> Iterator[OlderVersion]:
    """Yield the versions that are not the newest file of their name."""
    for folder, _, names in walk(data):
        by_name, present = defaultdict[str, list[OlderVersion]](list), set(names)
        for path in (f"{folder}/{name}" for name in names if VERSION.fullmatch(name)):
            with suppress(OSError):
                value, status = os.getxattr(path, _MARK, follow_symlinks=False), os.lstat(path)
                inside = os.path.relpath(path, data)
                version = OlderVersion(status.st_ctime_ns, volume, inside, status.st_ino, value.startswith(_NEWER))
                by_name[os.fsdecode(value[1:])].append(version)
        for name, versions in by_name.items():
            *older, last = sorted(versions, key=lambda one: int(one.path.rpartition(".~")[2].removesuffix("~")))
            yield from older if last.is_newer or name not in present else versions


def _delete(data: Path, version: OlderVersion) -> bool:
    """Delete the file, unless a container that mounts the volume has changed it meanwhile."""
    folder, name = os.path.split(version.path)
    with Closing(mounts.open_inside(data, folder or ".", os.O_RDONLY | os.O_DIRECTORY)) as parent:
        status = os.lstat(name, dir_fd=parent)
        is_same = stat.S_ISREG(status.st_mode) and (status.st_ino, status.st_ctime_ns) == (version.inode, version.since)
        if is_same:
            os.unlink(name, dir_fd=parent)
    return is_same
