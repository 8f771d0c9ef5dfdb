"""Gives a container its own copy of shipped files, as a writable layer. Functions block, and raise OSError."""

import os
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from pathlib import Path

from flota.base.files import path_checks
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account


def mount_writable(
    mounter: mounts.Mounter, target: Path, layers: Iterable[str], place: Path, users: UserNamespace | None, again: bool
) -> None:
    """Mount an image with a writable layer in `place`. Must be called on the mounting thread."""
    base, upper, work = (place / name for name in ("base", "upper", "work"))
    for directory in (base, upper, work):
        directory.mkdir(parents=True, exist_ok=True)
    with users.acting() if users is not None else nullcontext():
        mounter.overlay(target, base, list(layers), upper, work, again=again, seen=users.inside if users else None)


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
        waiting = [str(paths.state / "images" / str(number) / "upper")]
        while waiting:
            with suppress(FileNotFoundError), os.scandir(waiting.pop()) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        status = entry.stat(follow_symlinks=False)
                        if status.st_size and status.st_ctime_ns > created_at:
                            return True
                    elif entry.name != "__pycache__":
                        waiting.append(entry.path)
    return False
