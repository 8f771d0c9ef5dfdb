"""Marks the storage of a volume, so that an unmounted or swapped disk is not mistaken for it.

    NAME/_data          has the mark as an extended attribute, which containers cannot see and transfers copy
    NAME/storage.json   the mark that `_data` must have
    NAME/seeded         exists if a read-only container's image has filled the volume

A mark is a random token and a generation. The generation increases with each writer, backup and sync cycle, which
distinguishes the data from an earlier duplicate. Storage without extended attributes is identified by its file system
type.

All functions take the volume's directory, block, and raise OSError.
"""

import errno
import os
import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.base.files.durable_files import write_durably
from flota.base.files.file_systems import file_system_of
from flota.base.files.format_versions import Unreadable, existing, json_text, to_dataclass
from flota.base.files.path_checks import exists, is_dir
from flota.worker.volumes.copy_up import has_data

# Only root may use the trusted namespace (xattr(7)).
ATTRIBUTE = "trusted.flota.mark" if os.geteuid() == 0 else "user.flota.mark"
_RECORD, _SEEDED = "storage.json", "seeded"
# Each reboot empties these directories if they are a tmpfs (file-hierarchy(7)).
_VOLATILE = ("/run", "/dev/shm", "/tmp")


@dataclass(frozen=True)
class Mark:
    """The identity of a volume's storage. All fields are empty for storage that has never been marked."""

    token: str = ""
    generation: int = 0
    # Set instead of the token if the storage cannot have one.
    file_system: str = ""


def is_own(attribute: str) -> bool:
    """Whether flota keeps a volume's identity or history in this extended attribute. Pure."""
    return attribute.startswith(ATTRIBUTE.removesuffix("mark"))


def recorded(directory: Path) -> Mark:
    """The mark that the storage had when it was last used. Does not access the storage."""
    with suppress(Unreadable):
        return to_dataclass(Mark, existing(directory / _RECORD), directory)
    return Mark()


def fault(directory: Path) -> str:
    """Describe how the storage differs from its record, such as "is missing"; empty if it matches."""
    known, data = recorded(directory), directory / "_data"
    if not (known.token or known.file_system):
        return ""
    if not is_dir(data):
        return "is missing"
    if known.file_system:
        is_same = file_system_of(data) == known.file_system
        return "" if is_same else f"is not mounted: it was on a file system of type {known.file_system}"
    if (found := _read(data)) is None and _read(directory) is None and has_data(data):
        # The whole directory was copied by a tool that drops extended attributes, such as rsync without -X.
        return ""
    if found is None or found.token != known.token:
        return "is not mounted, or was replaced"
    return "is an earlier state of its data" if found.generation < known.generation else ""


def advance(directory: Path, is_shared: bool) -> None:
    """Mark the current storage as the volume's, and increase its generation unless other nodes may share it."""
    data, known = directory / "_data", recorded(directory)
    if is_shared and _is_volatile(data):
        return
    mark = found = _read(data)
    if mark is None:
        mark = Mark(secrets.token_hex(8))
    if not is_shared:
        mark = replace(mark, generation=max(mark.generation, known.generation) + 1)
    try:
        if mark != found:
            _write(data, mark, os.XATTR_CREATE if found is None and is_shared else 0)
    except FileExistsError:
        # Another node has marked the shared storage meanwhile.
        mark = _read(data) or Mark()
    except OSError as error:
        # Read-only or full storage must not keep a task from starting.
        if known.token:
            return
        mark = Mark("", mark.generation, file_system_of(data) if error.errno == errno.ENOTSUP else "")
    with suppress(OSError):
        _record(directory, mark)


def note_seeded(directory: Path) -> None:
    """Record that a read-only container's image fills the empty volume. Call it before the copy."""
    (directory / _SEEDED).touch()


def has_only_seed(directory: Path) -> bool:
    """Whether a reader's image seeded the volume, and no writer has used it since. Does not access the storage."""
    return exists(directory / _SEEDED) and not recorded(directory).generation


def remember(directory: Path) -> None:
    """Record the mark that a transfer has written to a copy."""
    _record(directory, _read(directory / "_data") or Mark())


def forget(directory: Path) -> None:
    """Accept any storage at the next use. Call it before flota itself replaces `_data`."""
    (directory / _SEEDED).unlink(missing_ok=True)
    _record(directory, Mark(generation=recorded(directory).generation))


def _record(directory: Path, mark: Mark) -> None:
    if mark.token and _read(directory) is None:
        # Mark the volume's directory too, so that `fault` can detect a copy that dropped extended attributes.
        with suppress(OSError):
            _write(directory, Mark(mark.token))
    if mark != recorded(directory):
        write_durably(directory / _RECORD, json_text(asdict(mark), before=existing(directory / _RECORD)))


def _read(path: Path) -> Mark | None:
    try:
        token, _, generation = os.getxattr(path, ATTRIBUTE).decode(errors="replace").partition(" ")
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP, errno.EACCES):
            return None
        raise
    return Mark(token, int(generation) if generation.isdecimal() else 0)


def _write(path: Path, mark: Mark, flags: int = 0) -> None:
    """Write the mark and fsync it, because a mark that is older than its record counts as a fault."""
    with Closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        os.setxattr(descriptor, ATTRIBUTE, f"{mark.token} {mark.generation}".encode(), flags)
        os.fsync(descriptor)


def _is_volatile(path: Path) -> bool:
    """Whether the path is on one of the system's own temporary file systems, where data is expected to vanish."""
    devices = {os.stat(one).st_dev for one in _VOLATILE if is_dir(one)}
    return path.stat().st_dev in devices and file_system_of(path) == "tmpfs"
