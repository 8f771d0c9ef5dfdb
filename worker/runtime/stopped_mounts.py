"""Mounts the volumes and bind mounts of a container that does not run into its root, so that `docker cp` reaches them.

Without this a copy into a volume would land in the directory below it, and be hidden once the container runs.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from flota.v1.types_pb2 import Mount
from flota.worker.runtime import mount_config, mounts, network_shares, rootfs_paths
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes.store import Volumes


async def mount_all(
    container_id: str, wanted: Sequence[Mount], root: Path, volumes: Volumes, mounter: mounts.Mounter
) -> None:
    """Mount them below `root`, parents first; whoever mounted that unmounts all of it.

    Volumes get the image's content first, as at the container's start. Raises ContainerError, OSError.
    """
    for mount in sorted(wanted, key=lambda one: mount_config.target(one.target).count("/")):
        place = rootfs_paths.resolve(root, mount_config.target(mount.target))
        if mount.type == Mount.TYPE_VOLUME and mount.source:
            source = await volumes.use(container_id, mount, place)
        elif mount.type == Mount.TYPE_BIND:
            source = Path((await network_shares.call(Path(mount.source), partial(mount_config.bind, mount))).source)
            await network_shares.until_it_answers(source)
        else:
            # What is in memory is gone, and images are read from their own files.
            continue
        try:
            await mounter.call(mounts.bind_at, source, mount.volume_subpath, place, read_only=mount.read_only)
        except OSError as error:
            raise BadContainer(f"cannot mount {mount.source!r} at {mount.target}: {error.strerror}") from None
