"""Makes image mounts and volumes behave like the project folders that they replace. Blocks; raises OSError.

With Compose on one machine, a project folder belongs to the user who runs the project, and missing folders are created.
"""

import os
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from pathlib import Path, PurePosixPath

from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.specs.volumes.volume_labels import SUBFOLDERS
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account


def make_mount_points(base: Path, mount: Mount, others: Iterable[Mount]) -> None:
    """Create mount points for the volumes and tmpfs mounts that are nested in the read-only image mount `mount`.

    They are created in `base`, the mount's lowest layer.
    """
    top = PurePosixPath(mount_config.target(mount.target))
    for other in others:
        target = PurePosixPath(mount_config.target(other.target))
        if other.type in (Mount.TYPE_VOLUME, Mount.TYPE_TMPFS) and top in target.parents:
            make_folder(base, str(mount.image_subpath / target.relative_to(top)), None)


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


def prepare_data_folder(root: Path, mount: Mount, writer: Account | None) -> None:
    """Create the mounted part of the volume at `root`, and for a writer the subfolders that the project has there."""
    make_folder(root, mount.volume_subpath, writer)
    for folder in mount.volume_labels.get(SUBFOLDERS, "").splitlines() if writer is not None else ():
        path = PurePosixPath(folder)
        if not path.is_absolute() and path.is_relative_to(mount.volume_subpath):
            # The program may have replaced the folder with a file or a link.
            with suppress(NotADirectoryError, FileNotFoundError):
                make_folder(root, folder, writer)


def make_folder(root: Path, path: str, writer: Account | None) -> None:
    """Create `path` below `root`, which may be in use. If `path` is empty and owned by UID 0, chown it to `writer`."""
    reached = "."
    for name in (*PurePosixPath(path).parts, ""):
        with Closing(mounts.open_inside(root, reached, os.O_RDONLY | os.O_DIRECTORY)) as folder:
            if name:
                _make_child(folder, name)
            elif writer is not None and writer.uid and not os.fstat(folder).st_uid:
                with os.scandir(folder) as found:
                    if next(found, None) is None:
                        os.fchown(folder, writer.uid, writer.gid)
        reached += f"/{name}"


def _make_child(parent: int, name: str) -> None:
    with suppress(FileExistsError):
        os.mkdir(name, dir_fd=parent)
        with Closing(os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as made:
            os.fchmod(made, 0o755)
