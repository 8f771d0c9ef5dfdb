"""Stores a volume's list beside its `_data`, where no container sees it. Functions block, and raise OSError.

Transfers and backups take that file along (volumes/transfer/tree.py). A list in the older form (older_lists.py) has
come with the data, so it takes precedence until it is converted.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import lexists
from flota.worker.kept_files import older_lists
from flota.worker.kept_files.listing import Listing, Version, read_json
from flota.worker.volumes.transfer.tree import list_of


@dataclass(frozen=True)
class ListFile:
    """The list of one volume. It has descriptors of `_data` and its parent, so that it also works in a chroot."""

    top: int
    parent: int
    name: str

    def is_outside(self) -> bool:
        with suppress(FileNotFoundError):
            return bool(os.lstat(self.name, dir_fd=self.parent)) and not older_lists.exists(self.top)
        return False

    def read(self) -> Listing:
        """Return the list. It is empty if it is missing or damaged."""
        with suppress(FileNotFoundError, KeyError, ValueError, TypeError, AttributeError, RecursionError):
            if older_lists.exists(self.top):
                return older_lists.read(self.top)
            stored = read_json(self.name, self.parent)
            return Listing.parse(
                Version.parse(stored["version"]), stored["files"], stored["attributes"], stored["given_up"]
            )
        return Listing()

    def write(self, listing: Listing, *, is_final: bool) -> None:
        """Replace the list. Until the upgrade `is_final`, a new one gets the older form."""
        if older_lists.exists(self.top) or not (is_final or self.is_outside()):
            older_lists.write(self.top, listing)
        else:
            _write_outside(listing, self.name, self.parent)


def _write_outside(listing: Listing, name: str, parent: int) -> None:
    new, flags = f"{name}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
    with open(os.open(new, flags, 0o600, dir_fd=parent), "wb") as file:
        file.write(json.dumps(vars(listing)).encode())
        file.flush()
        os.fsync(file.fileno())
    os.rename(new, name, src_dir_fd=parent, dst_dir_fd=parent)
    os.fsync(parent)


@contextmanager
def opened(data: Path) -> Iterator[ListFile]:
    with (
        Closing(os.open(data, os.O_PATH | os.O_DIRECTORY)) as top,
        Closing(os.open(data.parent, os.O_RDONLY | os.O_DIRECTORY)) as parent,
    ):
        yield ListFile(top, parent, list_of(data).name)


def has_listing(data: Path) -> bool:
    """Whether an image or a commit has put files into the directory."""
    return lexists(list_of(data)) or has_older_list(data)


def has_older_list(data: Path) -> bool:
    with suppress(FileNotFoundError), opened(data) as file:
        return older_lists.exists(file.top)
    return False


def read_listing(data: Path) -> Listing:
    with suppress(FileNotFoundError), opened(data) as file:
        return file.read()
    return Listing()


def copy(source: Path, target: Path) -> None:
    """Give `target` the list beside `source`, if there is one. Call it before the files follow."""
    if lexists(list_of(source)):
        with Closing(os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)) as parent:
            _write_outside(read_listing(source), list_of(target).name, parent)


def hand_over(arriving: Path, data: Path) -> None:
    """Prepare the list of `data` for the directory that is about to take its place.

    Files that arrive without a list keep the present one, less the files that they lack. The next refresh then adds
    those, and leaves the others alone.
    """
    if has_listing(arriving) or not lexists(list_of(data)):
        copy(arriving, data)
        return
    with Closing(os.open(data.parent, os.O_RDONLY | os.O_DIRECTORY)) as parent:
        # After a crash, `data` itself may be gone.
        listing = ListFile(parent, parent, list_of(data).name).read()
        files = {path: entry for path, entry in listing.files.items() if lexists(arriving / path)}
        attributes = {path: one for path, one in listing.attributes.items() if lexists(arriving / path)}
        _write_outside(Listing(listing.version._replace(id=""), files, attributes), list_of(data).name, parent)


def convert(data: Path) -> None:
    """Move a list in the older form out of the volume, which a container may be using. Hold the volume's lock.

    The older form goes on working, so a failure only postpones this until the volume is mounted again.
    """
    with suppress(OSError), opened(data) as file:
        if older_lists.exists(file.top):
            _write_outside(file.read(), file.name, file.parent)
        older_lists.remove(file.top)
