"""Finds out whether a container starts without data from an earlier run, so that its program may initialize some."""

from functools import partial
from pathlib import Path

from flota.specs.volumes.claims import claims_of, keeps_writes
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.container import Container
from flota.worker.runtime.filesystem import network_shares
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.store import Volumes, check_name


def needs_one(container: Container, volumes: Volumes) -> bool:
    """Whether a writable volume has to be created for the container. Raises BadContainer.

    Call it before the image fills the volumes.
    """
    mounts = container.task.spec.container.mounts
    lasting = {mount_config.target(mount.target) for mount in mounts if mount.type != Mount.TYPE_TMPFS}
    if any(path not in lasting for path in container.image.volumes):
        return True
    written = [mount for mount in mounts if mount.type == Mount.TYPE_VOLUME and not mount.read_only]
    if not all(map(keeps_writes, written)):
        return True
    for mount in written:
        check_name(mount.source)
    # A share has its data also if this node has never mounted it.
    return any(volumes.get(mount.source) is None for mount in written if not mount.volume_driver.options)


async def is_any_empty(container: Container, volumes: Volumes) -> bool:
    """Whether a writable named volume or bind mount is an empty directory. Call it after the volumes are mounted."""
    for mount in claims_of(container.task).written.mounts:
        top = Path(mount.source) if mount.type == Mount.TYPE_BIND else volumes.mountpoint(mount.source)
        if await network_shares.call(top, partial(_is_empty, top / mount.volume_subpath)):
            return True
    return False


def _is_empty(path: Path) -> bool:
    try:
        return not has_data(path)
    except OSError:
        # A mounted file, or a share that root may not read.
        return False
