"""Gives a container its own copy of shipped files, as a writable layer. Functions block, and raise OSError."""

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import lru_cache
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.worker.kept_files.writes import Digests, remembered_digest
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account

# The digests of touched files are remembered for this many layers.
_REMEMBERED_LAYERS = 256


def mount_writable(
    mounter: mounts.Mounter, target: Path, layers: Iterable[str], place: Path, users: UserNamespace | None, again: bool
) -> None:
    """Mount an image with a writable layer in `place`. Must be called on the mounting thread."""
    base, upper, work = (place / name for name in ("base", "upper", "work"))
    for directory in (base, upper, work):
        directory.mkdir(parents=True, exist_ok=True)
    with users.acting() if users is not None else nullcontext():
        mounter.overlay(target, base, list(layers), upper, work, again=again, seen=users.inside if users else None)


def original_of(paths: ContainerPaths, number: int) -> Path:
    """Return where the image of the mount with this index is mounted without the container's changes."""
    return paths.bundle / "images" / str(number) / "original/whole"


def mount_original(mounter: mounts.Mounter, paths: ContainerPaths, number: int, layers: Sequence[str]) -> Path:
    """Mount that image anew, and return `original_of`. Must be called on the mounting thread."""
    whole = original_of(paths, number)
    mounts.unmount_below(whole.parent)
    mounts.delete(whole.parent)
    for directory in (whole, whole.with_name("empty")):
        directory.mkdir(parents=True)
    mounter.lowers(whole, whole.with_name("empty"), layers)
    return whole


def is_unchanged(upper: Path, file: str, status: os.stat_result, original: Path) -> bool:
    """Whether a file in the writable layer has the image's content, as after a new time, mode or owner."""
    path = os.path.relpath(file, upper)
    # A reboot unmounts the original.
    with suppress(FileNotFoundError, NotADirectoryError):
        if "trusted.overlay.metacopy" in os.listxattr(file, follow_symlinks=False):
            return True
        with Closing(mounts.open_inside(original, path, os.O_PATH | os.O_NOFOLLOW)) as pinned:
            known = os.fstat(pinned)
        if (stat.S_IFMT(known.st_mode), known.st_size) == (stat.S_IFMT(status.st_mode), status.st_size):
            return known.st_mtime_ns == status.st_mtime_ns or (
                remembered_digest(_digests(upper), upper, path, status)
                == remembered_digest(_digests(original), original, path, known)
            )
    return False


@lru_cache(maxsize=_REMEMBERED_LAYERS)
def _digests(top: Path) -> Digests:
    return {}


def give_files(top: Path, account: Account, users: UserNamespace | None) -> None:
    """Give the files of a writable image mount, which no container uses yet, to the container's user."""
    waiting = [top]
    while waiting:
        path = waiting.pop()
        (os.lchown if users is None else users.give)(path, account.uid, account.gid)
        if not path_checks.is_symlink(path) and path_checks.is_dir(path):
            waiting += path.iterdir()


def has_writes(paths: ContainerPaths, number: int) -> bool:
    """Whether a container's program has written a file with content to its copy of the image mount with this index."""
    # The writable layer also has mount points, and the files that `give_files` has copied. Both are older.
    with suppress(FileNotFoundError):
        created_at = Record.written_at(paths.bundle)
        upper, original = paths.state / "images" / str(number) / "upper", original_of(paths, number)
        waiting = [str(upper)]
        while waiting:
            with suppress(FileNotFoundError), os.scandir(waiting.pop()) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        status = entry.stat(follow_symlinks=False)
                        is_later = status.st_size and status.st_ctime_ns > created_at
                        if is_later and not is_unchanged(upper, entry.path, status, original):
                            return True
                    elif entry.name != "__pycache__":
                        waiting.append(entry.path)
    return False
