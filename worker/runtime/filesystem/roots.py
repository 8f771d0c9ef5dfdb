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
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import (
    ContainerError,
)
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.filesystem import mounts, stopped_mounts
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
                await stopped_mounts.mount_all(container_id, wanted, target, self._volumes, self._mounter)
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
