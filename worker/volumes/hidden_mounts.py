"""Finds the VOLUMEs of a task's image that hide a part of a mount, or that have no mount. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePosixPath

from flota.specs.containers.container_settings import absolute_path
from flota.v1.types_pb2 import HiddenVolume, Mount


def hidden_volumes(mounts: Sequence[Mount], image_volumes: Iterable[str]) -> Iterator[HiddenVolume]:
    """Yield the writable named volumes and bind mounts that contain an image VOLUME, which hides a part of them."""
    by_target = {_path(mount.target): mount for mount in mounts}
    for path in map(_path, image_volumes):
        mount = next((by_target[parent] for parent in path.parents if parent in by_target), None)
        if path in by_target or mount is None:
            continue
        if mount.type in (Mount.TYPE_VOLUME, Mount.TYPE_BIND) and mount.source and not mount.read_only:
            yield HiddenVolume(target=mount.target, image_path=str(path))


def unmounted_volumes(mounts: Sequence[Mount], image_volumes: Iterable[str]) -> list[str]:
    """Return the image's VOLUMEs that have no mount, except those that `hidden_volumes` yields.

    A VOLUME counts as mounted if a volume is mounted below it, because the user has then chosen which part to keep.
    """
    covered = {_path(mount.target) for mount in mounts}
    covered.update(*(_path(mount.target).parents for mount in mounts if mount.type == Mount.TYPE_VOLUME))
    paths = {str(path) for path in map(_path, image_volumes) if path not in covered}
    return sorted(paths - {one.image_path for one in hidden_volumes(mounts, paths)})


def _path(text: str) -> PurePosixPath:
    return PurePosixPath(absolute_path(text))
