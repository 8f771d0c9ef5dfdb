"""Creates the VOLUMEs that are a part of the mount above them. Blocks."""

import os
import stat
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path, PurePosixPath

from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import is_dir
from flota.specs.volumes.image_volumes import nearest_mount, target_of
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import Container
from flota.worker.runtime.filesystem import mounts, rootfs_paths
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


def make_merged(
    container: Container, paths: ContainerPaths, mounted: Sequence[HostMount], users: UserNamespace | None
) -> None:
    """Create each merged VOLUME in its mount. `mounted` are the mounts of the spec. Raises OSError."""
    given = list(container.task.spec.container.mounts)
    for path in container.image_volumes.merged:
        if (above := nearest_mount(path, given)) is not None:
            top = Path(mounted[given.index(above)].source)
            inside = PurePosixPath(path).relative_to(target_of(above))
            root = users.ids.first_user if users is not None else 0
            with users.acting() if users is not None else nullcontext():
                _make_inside(top, inside, rootfs_paths.resolve(paths.rootfs, path), root)


def _make_inside(top: Path, path: PurePosixPath, like: Path, root: int) -> None:
    """Create a directory with the owner and mode of `like`. No symbolic link in the mount can lead out of it."""
    for part in (*reversed(path.parents[:-1]), path):
        with Closing(mounts.open_inside(top, str(part.parent), _DIRECTORY)) as parent:
            if part.name not in os.listdir(parent):
                os.mkdir(part.name, dir_fd=parent)
    with Closing(mounts.open_inside(top, str(path), _DIRECTORY)) as directory:
        # The empty mount point that an anonymous volume has left counts as new.
        if is_dir(like) and os.fstat(directory).st_uid == root and not os.listdir(directory):
            wanted = like.stat()
            os.fchmod(directory, stat.S_IMODE(wanted.st_mode))
            os.fchown(directory, wanted.st_uid, wanted.st_gid)
