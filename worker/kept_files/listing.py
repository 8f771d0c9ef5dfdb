"""The list of the files that an image or a commit has put into an implicit volume. Blocks; raises OSError."""

import hashlib
import json
import os
import stat
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from flota.base.files.descriptors import Closing
from flota.worker.volumes.copy_up import LIST_FOLDER

LIST, NEW = f"{LIST_FOLDER}/list", ".flota-fill-new"
_MAX_LIST_SIZE = 64 << 20
_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class Kind(StrEnum):
    """As `KeptPath.Kind`. The program in refresh.py starts sooner without the messages."""

    EMPTY = "empty"
    IMAGE_FILES = "image files"
    SHIPPED_FOLDER = "shipped folder"
    # Such a file is changed in place, because the new container has mounted it.
    SHIPPED_FILE = "shipped file"


class Version(NamedTuple):
    """What the listed files came from. A refresh is due when any part differs."""

    kind: Kind = Kind.EMPTY
    # The image's id, or a digest of the shipped files. It is empty during a refresh.
    id: str = ""
    # The mounts below the kept path, relative to it. A refresh skips what they hide.
    mount_points: tuple[str, ...] = ()
    # A digest of the task's variables and secrets.
    settings: str = ""

    @classmethod
    def parse(cls, parts: list[Any]) -> Version:
        """Convert the JSON form. Raises ValueError, TypeError."""
        kind, version_id, mount_points, *digests = parts
        return cls(Kind(kind), version_id, tuple(mount_points), *digests)


class Entry(NamedTuple):
    """A file of the image. Its size and time tell a running task's change without reading the file."""

    digests: list[str]
    size: int
    mtime_ns: int
    # A task wrote the same content before an image had it, so the file is still the task's.
    is_own: bool = False

    @property
    def replaceable(self) -> list[str]:
        """The digests of the contents that may be deleted."""
        return [] if self.is_own else self.digests


@dataclass(frozen=True)
class Listing:
    """The image's files in a volume, by their paths from its root."""

    version: Version = field(default_factory=Version)
    files: dict[str, Entry] = field(default_factory=dict)
    # The mode and owner that the image gives each file and directory.
    attributes: dict[str, str] = field(default_factory=dict)


def digest_of(path: str, status: os.stat_result, here: int | None = None) -> str:
    """Return a digest of a file's content, or of a link's target."""
    if stat.S_ISLNK(status.st_mode):
        return "link " + os.readlink(path, dir_fd=here)
    if not stat.S_ISREG(status.st_mode):
        return f"type {stat.S_IFMT(status.st_mode)}"
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=here), "rb") as file:
        return hashlib.file_digest(file, hashlib.sha256).hexdigest()[:32]


def has_listing(top: str | os.PathLike[str]) -> bool:
    """Whether the volume has a list."""
    # A network share may keep root out of the directory.
    with suppress(FileNotFoundError, PermissionError):
        if stat.S_ISDIR(os.lstat(os.path.join(top, LIST_FOLDER)).st_mode):
            return stat.S_ISREG(os.lstat(os.path.join(top, LIST)).st_mode)
    return False


def read_listing(top: str | os.PathLike[str]) -> Listing:
    """Return the volume's list. It is empty if a task has deleted or damaged it."""
    with suppress(FileNotFoundError, ValueError, TypeError, AttributeError, RecursionError):
        if has_listing(top):
            with (
                Closing(os.open(os.path.join(top, LIST_FOLDER), _DIRECTORY)) as folder,
                open(os.open(os.path.basename(LIST), _FILE, dir_fd=folder), "rb") as file,
            ):
                words, settings, files, attributes = json.loads(file.read(_MAX_LIST_SIZE))
            entries = {
                name: Entry(list(digests), int(size), int(time), bool(is_own))
                for name, (digests, size, time, is_own) in files.items()
            }
            shipped = (one for one in (Kind.SHIPPED_FILE, Kind.SHIPPED_FOLDER) if words.startswith(f"{one} "))
            kind = next(shipped, Kind.IMAGE_FILES)
            version_id, *mount_points = words.removeprefix(f"{kind} ").split(" ")
            return Listing(Version(kind, version_id, tuple(mount_points), settings), entries, dict(attributes))
    return Listing()


def write_listing(listing: Listing) -> None:
    """Replace the list of the working directory."""
    kind, version_id, mount_points, settings = listing.version
    words = " ".join([kind] * (kind is not Kind.IMAGE_FILES) + [version_id, *mount_points]) if version_id else ""
    with suppress(FileNotFoundError):
        os.unlink(NEW)
    with open(os.open(NEW, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(json.dumps([words, settings, listing.files, listing.attributes]).encode())
        file.flush()
        os.fsync(file.fileno())
    with suppress(FileNotFoundError, IsADirectoryError):
        os.unlink(LIST_FOLDER)
    os.makedirs(LIST_FOLDER, 0o755, exist_ok=True)
    os.rename(NEW, LIST)
    for path in (LIST_FOLDER, "."):
        with Closing(os.open(path, _DIRECTORY)) as folder:
            os.fsync(folder)
