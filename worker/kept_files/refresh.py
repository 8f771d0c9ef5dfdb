"""Brings the image's files in an implicit volume up to date. It is a separate program that chroots into the volume.

    python -m flota.worker.kept_files.refresh ORDER CONTENT VOLUME [USER-NAMESPACE]

As with `git pull`, the files that a task has added stay. So do its changes to a file that is the same in the new image,
unless the order restores them. Before a changed file is replaced, it is moved into the directory ASIDE. Only files
whose content came from an image are ever deleted. A new mode or owner in the image reaches the volume's file or
directory, and leaves its content alone.

While files are replaced, the list has the digests of both versions. An interrupted run is therefore completed by the
next one, with any image.
"""

import json
import os
import shutil
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from flota.base.files.complete_io import raise_if_disk_error
from flota.base.files.descriptors import Closing
from flota.worker.files.chroot import enter
from flota.worker.images.layers.attributes import chown, copy_attributes
from flota.worker.kept_files.list_files import ListFile, opened
from flota.worker.kept_files.listing import NEW, Entry, Kind, Listing, Version, digest_of
from flota.worker.volumes.copy_up import LIST_FOLDER, copy_file
from flota.worker.volumes.transfer.system import sync_file_system

ASIDE = ".flota-fill-aside"
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
# Among an entry's digests while its file is being replaced, and in place of attributes while those are.
_UNSETTLED = "?"
# git takes a file for binary if it has a null byte among this many.
_BINARY_TEST_SIZE = 8000


class Mode(StrEnum):
    """What a run does."""

    # Write the list of a volume that this image has filled.
    NOTE = "note"
    # Add the image's new programs, without which no container can be created. The former task may still run.
    ADD_PROGRAMS = "add-programs"
    REPLACE = "replace"


class Order(NamedTuple):
    """The settings of a run."""

    mode: Mode
    version: Version
    # Whether the upgrade is final (list_files.py).
    is_final: bool
    # See `Version.restores`.
    restores: bool = False
    # When the runtime began to create the new container, in nanoseconds.
    created: int = 0
    # As in `Listing`.
    given_up: Sequence[str] = ()


def _new_file() -> str:
    with suppress(FileNotFoundError):
        os.unlink(NEW)
    return NEW


def _from_top(path: str) -> list[str]:
    return [*map(str, reversed(PurePosixPath(path).parents[:-1])), path]


def _status(path: str) -> os.stat_result | None:
    """Return the status of a file in the volume, without following any symbolic link."""
    with suppress(FileNotFoundError):
        if all(stat.S_ISDIR(os.lstat(parent).st_mode) for parent in _from_top(path)[:-1]):
            return os.lstat(path)
    return None


def _present(path: str) -> str:
    return digest_of(path, status) if (status := _status(path)) is not None else ""


def _is_binary(path: str, status: os.stat_result | None, here: int | None = None) -> bool:
    if status is None or not stat.S_ISREG(status.st_mode):
        return False
    with Closing(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=here)) as file:
        return b"\0" in os.read(file, _BINARY_TEST_SIZE)


def _is_edited_text(path: str, content: int, original: os.stat_result, entry: Entry) -> bool:
    """No entrypoint fills a value into a binary file, such as a database, which may be empty in the image."""
    is_binary = _is_binary(path, original, content) or _is_binary(path, _status(path))
    return not is_binary and _present(path) != entry.digests[0]


def _walk(content: int) -> Iterator[tuple[str, os.stat_result]]:
    for folder, inner, files, here in os.fwalk(".", onerror=raise_if_disk_error, dir_fd=content):
        for name in [*inner, *files]:
            if (path := f"{folder}/{name}".removeprefix("./")).partition("/")[0] != LIST_FOLDER:
                yield path, os.lstat(name, dir_fd=here)


def _set_aside(path: str, copy: str = "") -> None:
    """Move a file or directory, or a `copy` of it, below ASIDE. Nothing there is overwritten."""
    target = ASIDE
    for part in PurePosixPath(path).parts:
        while (status := _status(target)) is not None and not stat.S_ISDIR(status.st_mode):
            target += "~"
        if status is None:
            os.mkdir(target, 0o755)
        target += f"/{part}"
    while _status(target) is not None:
        target += "~"
    os.rename(copy or path, target)


def _make_directories(paths: Sequence[str], content: int) -> None:
    for path in paths:
        if (status := _status(path)) is not None and stat.S_ISDIR(status.st_mode):
            continue
        if status is not None:
            _set_aside(path)
        # It gets its name only with its owner and mode.
        made = f"{NEW}-folder"
        with suppress(FileExistsError):
            os.mkdir(made, 0o700)
        with Closing(os.open(path, _DIRECTORY, dir_fd=content)) as source, Closing(os.open(made, _DIRECTORY)) as target:
            copy_attributes(source, target)
        os.rename(made, path)


def _overwrite(path: str, content: int, known: Sequence[str], wanted: str) -> None:
    """Like `_put`, but a regular file keeps its inode. Its copy is on the disk before it changes."""
    if (status := _status(path)) is None or not stat.S_ISREG(status.st_mode):
        _put(path, content, known, wanted)
    elif (present := _present(path)) != wanted:
        if present not in known and status.st_size:
            with Closing(os.open(".", _DIRECTORY)) as top:
                try:
                    copy_file(path, top, status, _new_file())
                    _set_aside(path, NEW)
                finally:
                    _new_file()
                sync_file_system(top)
        with (
            open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=content), "rb") as source,
            open(os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW), "wb") as target,
        ):
            shutil.copyfileobj(source, target)


def _remove(path: str, is_kept: Callable[[str], bool]) -> None:
    """Delete a file, unless a task has done so, and the directories that only it has needed."""
    if _status(path) is not None:
        os.unlink(path)
    for parent in reversed(_from_top(path)[:-1]):
        if (status := _status(parent)) is None:
            continue
        if not stat.S_ISDIR(status.st_mode) or is_kept(parent) or os.listdir(parent):
            return
        os.rmdir(parent)


def _attributes(status: os.stat_result) -> str:
    return f"{status.st_mode:o} {status.st_uid}:{status.st_gid}"


def _give_attributes(path: str, content: int, wanted: os.stat_result) -> None:
    """Give a file the image's mode and owner, unless a task has deleted it or changed its type."""
    if (status := _status(path)) is None or stat.S_IFMT(status.st_mode) != stat.S_IFMT(wanted.st_mode):
        return
    if stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode):
        with Closing(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=content)) as source:
            copy_attributes(source, path)
        return
    chown(path, wanted.st_uid, wanted.st_gid)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(path, stat.S_IMODE(wanted.st_mode))


def _put(path: str, content: int, known: Sequence[str], wanted: str) -> None:
    """Give the volume the image's version of a file. The copy comes first, so that a full disk changes nothing."""
    if (present := _present(path)) == wanted:
        return
    try:
        copy_file(path, content, os.lstat(path, dir_fd=content), _new_file())
    except OSError:
        # A partial copy would keep the disk full.
        _new_file()
        raise
    _make_directories(_from_top(path)[:-1], content)
    if present and present not in known:
        _set_aside(path)
    os.rename(NEW, path)


def refresh(order: Order, content: int, list_file: ListFile) -> None:
    """Update the working directory from the directory with the descriptor `content`. Raises OSError.

    A mount point is left alone, because replacing it would detach the new container's mount. The image's files that
    it hides stay in the list, or they would count as written.
    """
    mode, version = order.mode, order.version
    mount_points, is_single_file = version.mount_points, version.kind is Kind.SHIPPED_FILE

    def is_free(path: str) -> bool:
        return not any(f"{path}/".startswith(f"{one}/") or one.startswith(f"{path}/") for one in mount_points)

    old = list_file.read()
    if mode is Mode.REPLACE:
        old = replace(old, files=_empty_files(mount_points, order.created) | old.files)
        if version.kind is Kind.SHIPPED_FOLDER:
            _give_made_directories(content, old, mount_points)
    found = {path: status for path, status in _walk(content) if mode is Mode.NOTE or is_free(path)}
    if found:
        # An empty root is only the mount point that stands for files which the image no longer has.
        found["."] = os.fstat(content)
    if mode is Mode.ADD_PROGRAMS:
        _make_executable(found, old)
        found = {
            path: status
            for path, status in found.items()
            if _is_new_program(path, status, old) or (is_single_file and _status(path) is None)
        }
    new = {
        path: Entry([digest_of(path, status, content)], status.st_size, status.st_mtime_ns)
        for path, status in found.items()
        if not stat.S_ISDIR(status.st_mode)
    }
    attributes = {path: _attributes(status) for path, status in found.items()}
    if mode is Mode.NOTE:
        list_file.write(Listing(version, new, attributes), is_final=order.is_final)
        return
    stale = [
        path
        for path, entry in new.items()
        if path not in old.files
        or old.files[path].digests != entry.digests
        or (order.restores and _is_edited_text(path, content, found[path], entry))
    ]
    known = {path: old.files[path].replaceable if path in old.files else [] for path in stale}
    for path in stale:
        # An empty volume is filled with the image's files before they are listed. They keep their times.
        if (wanted := new[path].digests[0]) not in known[path] and _present(path) == wanted:
            new[path] = new[path]._replace(is_own=os.lstat(path).st_mtime_ns != new[path].mtime_ns)
    # A directory that no image has had is the task's.
    altered = [path for path, one in attributes.items() if old.attributes.get(path, "" if path in new else one) != one]
    gone = [path for path in old.files if path not in new and is_free(path)] if mode is Mode.REPLACE else []
    unsettled = {path: new[path]._replace(digests=[*{*known[path], *new[path].digests, _UNSETTLED}]) for path in stale}
    unsettled |= {path: old.files[path]._replace(digests=[*{*old.files[path].digests, _UNSETTLED}]) for path in gone}
    if unsettled or altered:
        between = old.version._replace(kind=version.kind, id="")
        both = Listing(
            between, old.files | unsettled, old.attributes | dict.fromkeys(altered, _UNSETTLED), old.given_up
        )
        list_file.write(both, is_final=order.is_final)
    # git tracks no folder, so one that a commit empties goes, even if it has files there which a task has deleted.
    needed = found.keys() - (map(os.path.dirname, found) if version.kind is Kind.SHIPPED_FOLDER else ())
    for path in gone:
        if _present(path) in ("", *old.files[path].replaceable):
            _remove(path, lambda folder: folder in needed or folder not in old.attributes or not is_free(folder))
    put = _overwrite if is_single_file else _put
    for path in stale:
        put(path, content, known[path], new[path].digests[0])
    if mode is Mode.REPLACE:
        for path in altered:
            _give_attributes(path, content, found[path])
        new |= {path: entry for path, entry in old.files.items() if not is_free(path)}
        attributes |= {path: one for path, one in old.attributes.items() if not is_free(path)}
        final = _finish(content, found, Listing(version, new, attributes, tuple(order.given_up)), old, stale)
        list_file.write(final, is_final=order.is_final)


def _empty_files(mount_points: Sequence[str], created: int) -> dict[str, Entry]:
    """Return the files that the runtime has made as mount points. Like an image's, they go when their mount goes."""
    return {
        path: Entry([digest_of(path, status)], 0, status.st_mtime_ns)
        for path in mount_points
        if (status := _status(path)) is not None and stat.S_ISREG(status.st_mode) and not status.st_size
        if status.st_mtime_ns >= created
    }


def _give_made_directories(content: int, old: Listing, mount_points: Sequence[str]) -> None:
    """Give the owner of shipped files the directories that the runtime has made for mounts and as working directory."""
    if not (owner := os.fstat(content)).st_uid:
        return
    new = (path for path, status in _walk(content) if stat.S_ISDIR(status.st_mode) and path not in old.attributes)
    for path in {*new, *(parent for one in mount_points for parent in _from_top(one))} - {LIST_FOLDER}:
        if (status := _status(path)) is not None and stat.S_ISDIR(status.st_mode) and not status.st_uid:
            chown(path, owner.st_uid, owner.st_gid)


def _make_executable(found: dict[str, os.stat_result], old: Listing) -> None:
    """Add the executable bits to the files that the image has turned into programs."""
    for path, wanted in found.items():
        is_altered = stat.S_ISREG(wanted.st_mode) and old.attributes.get(path) != _attributes(wanted)
        if is_altered and (status := _status(path)) is not None and stat.S_ISREG(status.st_mode):
            os.chmod(path, stat.S_IMODE(status.st_mode) | wanted.st_mode & 0o111)


def _is_new_program(path: str, status: os.stat_result, old: Listing) -> bool:
    if stat.S_ISDIR(status.st_mode) or not status.st_mode & 0o111 or path in old.files or _status(path) is not None:
        return False
    return all((one := _status(parent)) is None or stat.S_ISDIR(one.st_mode) for parent in _from_top(path)[:-1])


def _finish(
    content: int, found: dict[str, os.stat_result], new: Listing, old: Listing, stale: Sequence[str]
) -> Listing:
    """Create the image's new empty directories, and return the final list once the files are on the disk."""
    # A directory that a task has deleted stays deleted, like a file.
    for path in (path for path, status in found.items() if stat.S_ISDIR(status.st_mode) and path not in old.attributes):
        parents = map(_status, _from_top(path)[:-1])
        if _status(path) is None and all(one is None or stat.S_ISDIR(one.st_mode) for one in parents):
            _make_directories(_from_top(path), content)
    files = new.files | {path: old.files[path] for path in new.files.keys() - set(stale)}
    for path in stale:
        # As in git, a replaced file is new also after a rollback. Caches of code and templates compare its time.
        os.utime(path, follow_symlinks=False)
        status = os.lstat(path)
        files[path] = files[path]._replace(size=status.st_size, mtime_ns=status.st_mtime_ns)
    if stale or new.attributes != old.attributes:
        with Closing(os.open(".", _DIRECTORY)) as top:
            sync_file_system(top)
    return replace(new, files=files)


def main(order: str, content: str, volume: str, *users: str) -> None:
    mode, version, *rest = json.loads(order)
    with Closing(os.open(content, _DIRECTORY)) as source, opened(Path(volume)) as list_file:
        os.umask(0)
        enter(volume, *users)
        os.chdir("/")
        refresh(Order(Mode(mode), Version.parse(version), *rest), source, list_file)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except OSError as failure:
        print(failure, file=sys.stderr)
        sys.exit(1)
