"""Mounts a stopped container's volumes and bind mounts into its root, so that `docker cp` reaches them.

Otherwise a copy into a volume would land in the directory underneath, and be hidden once the container runs.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from flota.specs.volumes.missing_source import DOCKER_SOCKETS
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import mounts, network_shares, rootfs_paths
from flota.worker.volumes.store import Volumes


async def mount_all(
    container_id: str, wanted: Sequence[Mount], root: Path, volumes: Volumes, mounter: mounts.Mounter
) -> None:
    """Mount the `wanted` mounts below `root`, parents first. The caller unmounts them together with `root`.

    Volumes are first populated from the image, as at the container's start. Raises ContainerError, OSError.
    """
    for mount in sorted(wanted, key=lambda one: mount_config.target(one.target).count("/")):
        place = rootfs_paths.resolve(root, mount_config.target(mount.target))
        if mount.type == Mount.TYPE_VOLUME and mount.source:
            source = await volumes.use(container_id, mount, place)
        elif mount.type == Mount.TYPE_BIND and mount.source not in DOCKER_SOCKETS:
            source = Path((await network_shares.call(Path(mount.source), partial(mount_config.bind, mount))).source)
            await network_shares.until_it_answers(source)
        else:
            # A tmpfs has lost its content, a socket has none, and image mounts are read from their own files.
            continue
        try:
            await mounter.call(mounts.bind_at, source, mount.volume_subpath, place, read_only=mount.read_only)
        except OSError as error:
            raise BadContainer(f"cannot mount {mount.source!r} at {mount.target}: {error.strerror}") from None
