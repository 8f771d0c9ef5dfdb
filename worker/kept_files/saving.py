"""Moves what ended tasks and commands have written to their own directories and copies into volumes."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread
from flota.base.files.path_checks import exists
from flota.specs.volumes.image_volumes import target_of
from flota.specs.volumes.kept_paths import KeptPaths
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.kept_files import left_files, own_copies, saved, written_copies
from flota.worker.kept_files.carry_over import of_running
from flota.worker.kept_files.list_files import has_listing
from flota.worker.kept_files.places import Places, holds_files, own_directory
from flota.worker.kept_files.writes import has_writes
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.volumes.store import Volumes


@dataclass(frozen=True)
class Saving:
    """The methods raise OSError and ContainerError."""

    _directories: Directories
    _volumes: Volumes

    def left_directories(self, container_id: str, number: int, target: str) -> KeptPaths:
        """Return the directories with the files that are left in the anonymous volume with this index. Blocks."""
        found = left_files.directories_with_files(self._directories.paths(container_id), number, target)
        return {path: own_directory(path, container_id, name) for path, name in found.items()}

    def left_in_image_volumes(self, task: Task) -> KeptPaths:
        """Likewise for the VOLUMEs that `Task.left_image_volumes` selects. Blocks."""
        found: KeptPaths = {}
        for path, kept in of_running(task, self._directories.paths(task.id), with_image_files=True).items():
            if not any(PurePosixPath(path).is_relative_to(one) for one in task.left_image_volumes.disposable):
                found |= self.left_directories(task.id, int(PurePosixPath(kept.directory).name), path)
        return found

    async def merge_directory(self, task: Task, left: KeptPath) -> str:
        """Move a command's files into the saved volume for their path, and return its name."""
        data, name = self._data(left), saved.merged_name(task, left.path)
        await in_thread(left_files.drop_unwritten, self._directories.paths(task.id), left.path, data)
        await written_copies.merge_into(self._volumes, data, name, saved.labels_for(task, left.path, None))
        return name

    async def save_directory(self, left: KeptPath, name: str, labels: Mapping[str, str]) -> None:
        """Move a directory into a new named volume."""
        await saved.save(self._volumes, self._data(left), name, labels)

    async def save_volume(self, kept: KeptPath, name: str, labels: Mapping[str, str], *, is_held: bool) -> bool:
        """Move a VOLUME's directory into a new named volume, if it `is_held` or has writes.

        Returns whether that volume exists.
        """
        if await in_thread(holds_files if is_held else has_changed, self._data(kept)):
            await self.save_directory(kept, name, labels)
        return await saved.confirm(self._volumes, name, labels)

    def has_written(self, container_id: str, number: int) -> bool:
        """Whether the container has changed files in its image mount with this index. Blocks."""
        return own_copies.has_writes(self._directories.paths(container_id), number)

    async def save_writes(self, task: Task, number: int, volume: str = "") -> str:
        """Move an ended task's writes to its image mount with this index into an implicit `volume`, or a saved one.

        Returns the volume's name; empty if there were no writes.
        """
        mount, paths = task.spec.container.mounts[number], self._directories.paths(task.id)
        name = volume or saved.merged_name(task, target_of(mount))
        labels = None if volume else saved.labels_for(task, target_of(mount), None)
        # A job may run every minute. Each run overwrites its report or log, as it would in the project's folder.
        is_job = task.HasField("job_iteration")
        is_written = await written_copies.save(mount, number, paths, self._volumes, name, labels, replaces=is_job)
        return name if is_written else ""

    def _data(self, kept: KeptPath) -> Path:
        return Places(self._directories.states, self._volumes.directory).data(kept)


def has_changed(data: Path) -> bool:
    """Whether a VOLUME's directory has other files than the image has put there. Raises OSError."""
    if has_listing(data):
        return has_writes(data)
    # The last change of the parent is the end of that copy, which deletes a marker there (volumes/filling.py).
    return exists(data) and holds_files(data, after=data.parent.stat().st_mtime_ns)
