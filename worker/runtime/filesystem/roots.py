"""Gives access to the root file system of a container or its image, for `cp`, `diff`, `export` and `commit`."""

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.base.threads import Threads
from flota.specs.volumes.missing_source import DOCKER_SOCKETS
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.container import (
    BadContainer,
    ContainerError,
)
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.filesystem import mounts, network_shares, rootfs_paths
from flota.worker.runtime.filesystem.directories import Directories, unmount_and_delete
from flota.worker.runtime.known_containers import KnownContainers
from flota.worker.volumes.store import Volumes


@dataclass
class Roots:
    """Provides containers' root file systems. A stopped container's is mounted below `_mount_points` while in use."""

    _containers: KnownContainers
    _directories: Directories
    _program: Program
    _mounter: mounts.Mounter
    _volumes: Volumes
    _threads: Threads
    _mount_points: Path

    def of_running(self, container_id: str) -> Path | None:
        """The container's root directory as its processes see it; None unless its program runs."""
        if self._containers.runs(container_id) and self._program.started(container_id):
            return Path(f"/proc/{self._containers.require(container_id).record.pid}/root")
        return None

    @asynccontextmanager
    async def root_of(
        self, container_id: str, layers: Sequence[str], wanted: Sequence[Mount] = ()
    ) -> AsyncIterator[Path]:
        """Yield the container's root directory as its processes see it. Raises ContainerError.

        For a stopped container, the image's `layers` and the `wanted` mounts are mounted until the block ends.
        """
        if (root := self.of_running(container_id)) is not None:
            yield root
            return
        paths = self._directories.paths(container_id)
        place = self._mount_points / container_id
        target = place / "rootfs"
        upper, work = paths.state / "upper", paths.state / "work"
        async with self._containers.locked(container_id):
            try:
                for directory in (target, upper, work):
                    await in_thread(directory.mkdir, parents=True, exist_ok=True)
                await self._mounter.call(
                    self._mounter.overlay, target, self._directories.skeleton, layers, upper, work, again=True
                )
                await _mount_all(container_id, wanted, target, self._volumes, self._mounter)
                yield target
            except OSError as error:
                raise ContainerError(f"the container's root could not be mounted: {error}") from None
            finally:
                await to_the_end(self._threads.call(partial(unmount_and_delete, place)))

    @asynccontextmanager
    async def files_of(self, container_id: str, layers: Sequence[str]) -> AsyncIterator[Path]:
        """Like `root_of`, but without the container's mounts, such as volumes and /proc."""
        rootfs = self._directories.paths(container_id).rootfs
        if self._containers.runs(container_id) and path_checks.exists(rootfs):
            await self._threads.call(partial(self._name_users, container_id))
            yield rootfs
            return
        async with self.root_of(container_id, layers) as root:
            yield root

    def _name_users(self, container_id: str) -> None:
        """Link the container's user namespace next to its root directory, where worker/files/chroot.py expects it."""
        link = self._directories.paths(container_id).bundle / "ns/user"
        if not path_checks.is_symlink(link):
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(f"/proc/{self._containers.require(container_id).record.pid}/ns/user")

    @asynccontextmanager
    async def image_of(self, container_id: str, layers: Sequence[str]) -> AsyncIterator[Path]:
        """The root file system of a container's image, mounted while the block lasts. Raises ContainerError."""
        place = self._mount_points / f"{container_id}.{secrets.token_hex(4)}"
        try:
            place.mkdir(parents=True)
            await self._mounter.call(self._mounter.lowers, place, self._directories.skeleton, layers)
            yield place
        except OSError as error:
            raise ContainerError(f"the container's image could not be mounted: {error}") from None
        finally:
            await to_the_end(self._threads.call(partial(unmount_and_delete, place)))


async def _mount_all(
    container_id: str, wanted: Sequence[Mount], root: Path, volumes: Volumes, mounter: mounts.Mounter
) -> None:
    """Mount a stopped container's volumes and bind mounts below `root`, parents first, for `docker cp`.

    Otherwise a copy into a volume would land in the directory underneath, and be hidden once the container runs.

    Volumes are first populated from the image, as at the container's start. The caller unmounts them together with
    `root`. Raises ContainerError, OSError.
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
