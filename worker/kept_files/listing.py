"""The list of the files that an image or a commit has put into an implicit volume. Blocks; raises OSError."""

import hashlib
import json
import os
import stat
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

# The temporary name of a file that is about to replace another.
NEW = ".flota-fill-new"
DIGEST_LENGTH = 32
_MAX_LIST_SIZE = 64 << 20


class Kind(StrEnum):
    """As `KeptPath.Kind`. The program in refresh.py starts sooner without the messages."""

    EMPTY = "empty"
    IMAGE_FILES = "image files"
    SHIPPED_FOLDER = "shipped folder"
    # Such a file is changed in place, because the new container has mounted it.
    SHIPPED_FILE = "shipped file"


class Version(NamedTuple):
    """What the listed files came from."""

    kind: Kind = Kind.EMPTY
    # The image's id, or a digest of the shipped files. It is empty during a refresh.
    id: str = ""
    # The mounts below the kept path, relative to it. A refresh skips what they hide.
    mount_points: tuple[str, ...] = ()
    # A digest of the task's variables and secrets.
    settings: str = ""
    # A digest of its secrets alone; empty if it is unknown.
    secrets: str = ""

    def is_same(self, other: Version) -> bool:
        """Whether no refresh is due."""
        return self._replace(secrets="") == other._replace(secrets="")

    def restores(self, former: Version) -> bool:
        """Whether edited text files get their content back, as an entrypoint may have filled in a former value.

        Variables leave shipped files alone, as under Compose. A former password must not stay in any file.
        """
        return self.settings != former.settings and (self.kind is Kind.IMAGE_FILES or self.secrets != former.secrets)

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
    # The mount points whose hidden files the service no longer needs (new_mounts.py).
    given_up: tuple[str, ...] = ()

    @classmethod
    def parse(cls, version: Version, files: Any, attributes: Any, given_up: Iterable[str]) -> Listing:
        """Convert the JSON form. Raises ValueError, TypeError, AttributeError."""
        entries = {
            name: Entry(list(digests), int(size), int(time), bool(is_own))
            for name, (digests, size, time, is_own) in files.items()
        }
        return cls(version, entries, dict(attributes), tuple(given_up))


def digest_of(path: str, status: os.stat_result, here: int | None = None) -> str:
    """Return a digest of a file's content, or of a link's target."""
    if stat.S_ISLNK(status.st_mode):
        return "link " + os.readlink(path, dir_fd=here)
    if not stat.S_ISREG(status.st_mode):
        return f"type {stat.S_IFMT(status.st_mode)}"
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=here), "rb") as file:
        return hashlib.file_digest(file, hashlib.sha256).hexdigest()[:DIGEST_LENGTH]


def read_json(name: str, folder: int) -> Any:
    """Read a stored list. Also raises ValueError, RecursionError."""
    with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder), "rb") as file:
        return json.loads(file.read(_MAX_LIST_SIZE))
