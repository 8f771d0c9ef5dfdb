"""Makes image mounts and volumes behave like the project folders that they replace. Blocks; raises OSError.

With Compose on one machine, a project folder belongs to the user who runs the project, and missing folders are created.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from flota.base.files.descriptors import Closing
from flota.specs.volumes.volume_labels import SUBFOLDERS
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.filesystem import mounts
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
