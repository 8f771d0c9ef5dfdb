"""The files that containers write and that outlast them: in the VOLUMEs of images, and in copies of shipped files.

A `directory` or `volume` is a value of `ContainerStatus.kept_volumes`. The tasks' controllers decide what is saved.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.storage import image_volumes, left_files, project_mounts, written_copies
from flota.worker.volumes import saved
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.store import Volumes


@dataclass(frozen=True)
class KeptFiles:
    """Finds those files, and moves them into named volumes. Owned by the Runtime."""

    _directories: Directories
    _volumes: Volumes
    _in_thread: Callable[[Callable[[], bool]], Awaitable[bool]]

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
        """Whether the directory holds files. Blocks. Raises OSError, BadContainer."""
        return image_volumes.holds_files(self._data(directory))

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

    def _data(self, directory: str) -> Path:
        return image_volumes.Places(self._directories.states, self._volumes.directory).data(directory)
