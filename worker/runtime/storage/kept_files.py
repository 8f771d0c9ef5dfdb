"""The files that containers write and that outlast them: in the VOLUMEs of images, and in copies of shipped files.

A `directory` or `volume` is a value of `ContainerStatus.kept_volumes`. The tasks' controllers decide what is saved.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.path_checks import is_dir
from flota.rpc.errors import FlotaError
from flota.specs.volumes.implicit import labels_for, name_for
from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.storage import image_volumes, left_files, project_mounts, written_copies
from flota.worker.volumes import implicit, saved
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.refresh import Mode, read_listing
from flota.worker.volumes.store import Volumes


async def carry_over(volumes: Volumes, places: image_volumes.Places, task: Task, path: str, directory: str) -> str:
    """Return the implicit volume that a task's directory has become, or else the directory.

    Raises OSError, ContainerError.
    """
    if directory.startswith(NAMED) or not task.inherited_volumes.makes_volumes:
        return directory
    name = name_for(task, path, directory)
    is_volume = await implicit.carry_over(volumes, places.data(directory), name, labels_for(task, path), task.id)
    return NAMED + name if is_volume else directory


@dataclass(frozen=True)
class KeptFiles:
    """Finds those files, and moves them into named volumes. Owned by the Runtime."""

    _directories: Directories
    _volumes: Volumes
    _in_thread: Callable[[Callable[[], bool]], Awaitable[bool]]
    _users: Callable[[], UserNamespace | None] = lambda: None

    def left_directories(self, container_id: str, number: int, target: str) -> dict[str, str]:
        """The directories with the files that are left in the anonymous volume with this index, by their paths.

        Blocks. Raises OSError.
        """
        found = left_files.directories_with_files(self._directories.paths(container_id), number, target)
        return {path: f"{container_id}/volumes/{name}" for path, name in found.items()}

    async def save_directory(self, directory: str, name: str, labels: Mapping[str, str]) -> None:
        """Move a directory into a new named volume. Raises OSError, ContainerError."""
        await saved.save(self._volumes, self._data(directory), name, labels)

    def has_written(self, container_id: str, number: int) -> bool:
        """Whether the container has changed files in its image mount with this index. Blocks."""
        return project_mounts.has_writes(self._directories.paths(container_id), number)

    async def save_writes(self, task: Task, number: int) -> None:
        """Save an ended task's writes to its image mount with this index. Raises ContainerError, OSError."""
        await written_copies.save(task, number, self._directories.paths(task.id), self._volumes)

    def holds_files(self, directory: str) -> bool:
        """Whether the directory holds other files than its image's. Blocks. Raises OSError, BadContainer."""
        return implicit.has_writes(self._data(directory))

    def has_image_files(self, directory: str) -> bool:
        """Whether the image has put files into the directory. Blocks. Raises OSError, BadContainer."""
        return implicit.has_image_files(self._data(directory))

    async def carry_over(self, task: Task, path: str, directory: str) -> str:
        """See the function of this name."""
        return await carry_over(self._volumes, self._places, task, path, directory)

    async def carry_over_others(self, task: Task, image_id: str, kept: Mapping[str, str]) -> dict[str, str]:
        """Carry over the VOLUMEs of a running container that are not `kept`, as they have files in the image.

        Returns those that have become volumes. Raises OSError, ContainerError.
        """
        paths = self._directories.paths(task.id)
        found = await in_thread(image_volumes.of_running, task, paths, with_image_files=True)
        carried = {}
        for path in found.keys() - kept.keys():
            data = self._data(found[path])
            if await in_thread(lambda: is_dir(data) and implicit.can_rename(data, self._volumes)):  # noqa: B023
                await self._refresh(Mode.NOTE, task, image_id, path, data)
            if (volume := await self.carry_over(task, path, found[path])).startswith(NAMED):
                carried[path] = volume
        return carried

    async def update_image_files(self, task: Task, image_id: str, path: str, volume: str) -> None:
        """Bring the image's files in a volume up to date. No program may use it. Raises ContainerError."""
        name, data = volume.removeprefix(NAMED), self._data(volume)
        try:
            async with self._volumes.lock(name):
                await self._refresh(Mode.REPLACE, task, image_id, path, data)
                await implicit.keep_replaced_files(self._volumes, name)
        except OSError as error:
            raise ContainerError(f"the image's files in volume {name} could not be updated: {error}") from None

    async def _refresh(self, mode: Mode, task: Task, image_id: str, path: str, data: Path) -> None:
        paths, version = self._directories.paths(task.id), (image_id, implicit.settings_of(task))
        content = await in_thread(rootfs_paths.resolve, paths.rootfs, path)
        listing = await in_thread(read_listing, data)
        if (listing.image_id, listing.settings) == version:
            return
        if not listing.files and not await in_thread(image_volumes.holds_files, content):
            return
        mounts = json.loads(await in_thread(paths.config.read_bytes))["mounts"]
        below = image_volumes.mount_points_below(path, (mount["destination"] for mount in mounts))
        await implicit.refresh(
            mode, content, data, version, below, None if task.spec.container.userns else self._users()
        )

    async def remove_if_unwritten(self, volume: str) -> None:
        """Delete an implicit volume that no container uses, if it has only the files of an image."""
        with suppress(OSError, FlotaError):
            await implicit.remove_if_unwritten(self._volumes, volume.removeprefix(NAMED))

    def kept_volumes(self, task: Task) -> dict[str, str]:
        """The `ContainerStatus.kept_volumes` of a container from an earlier release. Blocks. Raises OSError."""
        return image_volumes.of_running(task, self._directories.paths(task.id))

    async def fill_volume(self, volume: str, directory: str) -> None:
        """Copy a directory into a named volume. Raises ContainerError."""
        source, target, name = self._data(directory), self._data(volume), volume.removeprefix(NAMED)
        try:
            async with self._volumes.lock(name):
                if await self._in_thread(partial(image_volumes.would_hide, source, target)):
                    raise BadContainer(f"volume {name} has files, which would hide those of the image's VOLUME")
                # The container has made the mount points of its other mounts in the volume.
                await copy_up(source, target, merges=True)
        except OSError as error:
            raise ContainerError(f"volume {name} could not be filled: {error}") from None

    async def save_volume(self, directory: str, name: str, labels: Mapping[str, str], *, is_held: bool) -> bool:
        """Move a VOLUME's directory into a new named volume, if it `is_held` or has writes.

        Returns whether that volume exists. Raises OSError, ContainerError.
        """
        data = self._data(directory)
        if await self._in_thread(partial(image_volumes.holds_files if is_held else image_volumes.has_writes, data)):
            await saved.save(self._volumes, data, name, labels)
        return await saved.confirm(self._volumes, name, labels)

    @property
    def _places(self) -> image_volumes.Places:
        return image_volumes.Places(self._directories.states, self._volumes.directory)

    def _data(self, directory: str) -> Path:
        return self._places.data(directory)
