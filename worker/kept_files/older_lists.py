"""The list as release 0.12.0 keeps it: in a folder among the volume's files, which a tmpfs hides from containers.

Nodes write this form until the upgrade is final, and backups have it for ever. So does an export, which has no place
beside its files. `top` is a descriptor of the volume's root. Functions block, and raise OSError.
"""

import json
import os
import stat
from contextlib import suppress

from flota.base.files.descriptors import Closing
from flota.worker.kept_files.listing import NEW, Kind, Listing, Version, read_json
from flota.worker.volumes.copy_up import LIST_FOLDER

_LIST = "list"
PATH = f"{LIST_FOLDER}/{_LIST}"
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def exists(top: int) -> bool:
    # A network share may keep root out of the directory.
    with suppress(FileNotFoundError, PermissionError):
        if stat.S_ISDIR(os.lstat(LIST_FOLDER, dir_fd=top).st_mode):
            return stat.S_ISREG(os.lstat(PATH, dir_fd=top).st_mode)
    return False


def read(top: int) -> Listing:
    """Also raises the errors of `Listing.parse`."""
    with Closing(os.open(LIST_FOLDER, _DIRECTORY, dir_fd=top)) as folder:
        words, settings, files, attributes = read_json(_LIST, folder)
    shipped = (one for one in (Kind.SHIPPED_FILE, Kind.SHIPPED_FOLDER) if words.startswith(f"{one} "))
    kind = next(shipped, Kind.IMAGE_FILES)
    version_id, *mount_points = words.removeprefix(f"{kind} ").split(" ")
    given_up = [path.removesuffix("/") for path in attributes if path.endswith("/")]
    attributes = {path: one for path, one in attributes.items() if not path.endswith("/")}
    return Listing.parse(Version(kind, version_id, tuple(mount_points), settings), files, attributes, given_up)


def encode(listing: Listing) -> bytes:
    """Return the content of the file PATH."""
    kind, version_id, mount_points, settings, _ = listing.version
    words = " ".join([kind] * (kind is not Kind.IMAGE_FILES) + [version_id, *mount_points]) if version_id else ""
    # Release 0.12.0 keeps such an entry for as long as the mount.
    attributes = listing.attributes | {f"{path}/": "" for path in listing.given_up}
    return json.dumps([words, settings, listing.files, attributes]).encode()


def write(top: int, listing: Listing) -> None:
    with suppress(FileNotFoundError):
        os.unlink(NEW, dir_fd=top)
    with open(os.open(NEW, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=top), "wb") as file:
        file.write(encode(listing))
        file.flush()
        os.fsync(file.fileno())
    with suppress(FileNotFoundError, IsADirectoryError):
        os.unlink(LIST_FOLDER, dir_fd=top)
    with suppress(FileExistsError):
        os.mkdir(LIST_FOLDER, 0o755, dir_fd=top)
    with Closing(os.open(LIST_FOLDER, _DIRECTORY, dir_fd=top)) as folder:
        os.rename(NEW, _LIST, src_dir_fd=top, dst_dir_fd=folder)
        os.fsync(folder)
    with Closing(os.open(".", _DIRECTORY, dir_fd=top)) as root:
        os.fsync(root)


def remove(top: int) -> None:
    """Delete the folder. That also detaches the tmpfs of a running container (mount_namespaces(7))."""
    with (
        suppress(FileNotFoundError, NotADirectoryError),
        Closing(os.open(LIST_FOLDER, _DIRECTORY, dir_fd=top)) as folder,
    ):
        with suppress(FileNotFoundError):
            os.unlink(_LIST, dir_fd=folder)
        os.rmdir(LIST_FOLDER, dir_fd=top)
        # A list that came back after a crash would take the place of a later one.
        with Closing(os.open(".", _DIRECTORY, dir_fd=top)) as root:
            os.fsync(root)
