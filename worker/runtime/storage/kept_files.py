"""The files that containers write and that outlast them: in the VOLUMEs of images, and in copies of shipped files.

A `directory` or `volume` is a value of `ContainerStatus.kept_volumes`. The tasks' controllers decide what is saved.
"""

import json
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread
from flota.base.files.path_checks import is_dir, lexists
from flota.rpc.errors import FlotaError
from flota.specs.volumes.image_volumes import is_shipped, mount_at, target_of
from flota.specs.volumes.implicit import labels_for, name_for
from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.filesystem.mounts import Mounter, delete, unmount_below
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.storage import image_volumes, left_files, project_mounts, shipped_files, written_copies
from flota.worker.volumes import implicit, saved
from flota.worker.volumes.copy_up import LIST_FOLDER
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.refresh import SHIPPED_FILE, SHIPPED_FOLDER, Mode, read_listing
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


def _give(data: Path, seed: shipped_files.Seed, users: UserNamespace | None) -> None:
    """Give a volume to its container's user. On a disk of the volumes' own, no mount shifts the owners. Blocks."""
    if users is None or users.inside(data) != data:
        shipped_files.give_volume(data, seed.uid, seed.gid)
    elif seed.uid or data.stat().st_uid < users.ids.first_user:
        shipped_files.give_volume(data, users.ids.first_user + seed.uid, users.ids.first_group + seed.gid)


@dataclass(frozen=True)
class KeptFiles:
    """Finds those files, and moves them into named volumes. Owned by the Runtime."""

    _directories: Directories
    _volumes: Volumes
    _in_thread: Callable[[Callable[[], bool]], Awaitable[bool]]
    _users: Callable[[], UserNamespace | None] = lambda: None
    _mounter: Callable[[], Mounter] | None = None

    def left_directories(self, container_id: str, number: int, target: str) -> dict[str, str]:
        """The directories with the files that are left in the anonymous volume with this index, by their paths.

        Blocks. Raises OSError.
        """
        found = left_files.directories_with_files(self._directories.paths(container_id), number, target)
        return {path: f"{container_id}/volumes/{name}" for path, name in found.items()}

    def left_in_image_volumes(self, task: Task) -> dict[str, str]:
        """Likewise for the VOLUMEs that `Task.left_image_volumes` selects. Blocks. Raises OSError."""
        volumes = image_volumes.of_running(task, self._directories.paths(task.id), with_image_files=True)
        found: dict[str, str] = {}
        for path, directory in volumes.items():
            if not any(PurePosixPath(path).is_relative_to(one) for one in task.left_image_volumes.disposable):
                found |= self.left_directories(task.id, int(PurePosixPath(directory).name), path)
        return found

    async def merge_directory(self, task: Task, path: str, directory: str) -> str:
        """Move a command's files into the saved volume for that path, and return it. Raises OSError, ContainerError."""
        data, name = self._data(directory), saved.merged_name(task, path)
        await in_thread(left_files.drop_unwritten, self._directories.paths(task.id), path, data)
        await written_copies.merge_into(self._volumes, data, name, saved.labels_for(task, path, None))
        return name

    async def save_directory(self, directory: str, name: str, labels: Mapping[str, str]) -> None:
        """Move a directory into a new named volume. Raises OSError, ContainerError."""
        await saved.save(self._volumes, self._data(directory), name, labels)

    def has_written(self, container_id: str, number: int) -> bool:
        """Whether the container has changed files in its image mount with this index. Blocks."""
        return project_mounts.has_writes(self._directories.paths(container_id), number)

    async def save_writes(self, task: Task, number: int, volume: str = "") -> str:
        """Move an ended task's writes to its image mount with this index into an implicit `volume`, or a saved one.

        Returns the volume's name; empty if there were no writes. Raises ContainerError, OSError.
        """
        mount, paths = task.spec.container.mounts[number], self._directories.paths(task.id)
        name = volume.removeprefix(NAMED) or saved.merged_name(task, target_of(mount))
        labels = None if volume else saved.labels_for(task, target_of(mount), None)
        # A job may run every minute. Each run overwrites its report or log, as it would in the project's folder.
        is_job = task.HasField("job_iteration")
        is_written = await written_copies.save(mount, number, paths, self._volumes, name, labels, replaces=is_job)
        return name if is_written else ""

    async def carry_over_shipped(self, task: Task, number: int, layers: Sequence[str]) -> str:
        """Make the implicit volume of a running container that has its own copy of an image mount, and return it.

        It has the files of `layers`, and gets the writes from `save_writes`. Raises OSError, ContainerError.
        """
        assert self._mounter is not None
        mount, mounter, paths = task.spec.container.mounts[number], self._mounter(), self._directories.paths(task.id)
        path, place = target_of(mount), paths.bundle / "images" / str(number) / "original"
        name = name_for(task, path, task.id + path)

        def mount_seed() -> shipped_files.Seed:
            unmount_below(place)
            delete(place)
            for directory in ("whole", "empty"):
                (place / directory).mkdir(parents=True)
            mounter.lowers(place / "whole", place / "empty", layers)
            # The files of a copy have their container's user, and no idmapped mount shifts the layer.
            own = paths.state / "images" / str(number) / "upper" / mount.image_subpath
            uid, gid = (own.lstat().st_uid, own.lstat().st_gid) if lexists(own) else (0, 0)
            return shipped_files.seed_of(place, place / "whole", mount, layers, uid, gid)

        seed = await mounter.call(mount_seed)
        data = await self._volumes.use(
            task.id, Mount(source=name, volume_labels=labels_for(task, path)), Path(seed.content)
        )
        async with self._volumes.lock(name):
            version = seed.version, implicit.settings_of(task)
            await implicit.refresh(Mode.NOTE, Path(seed.content), data, version, (), None)
            await in_thread(shipped_files.give_volume, data, seed.uid, seed.gid)
        return NAMED + name

    def holds_files(self, directory: str) -> bool:
        """Whether the directory holds other files than its image's. Blocks. Raises OSError, BadContainer."""
        return implicit.has_writes(self._data(directory))

    def has_image_files(self, directory: str) -> bool:
        """Whether the image has put files into the directory. Blocks. Raises OSError, BadContainer."""
        return implicit.has_image_files(self._data(directory))

    def has_edits(self, directory: str) -> bool:
        """Whether a task has written to one of those files. Blocks. Raises OSError, BadContainer."""
        return implicit.has_edits(self._data(directory))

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

    async def update_image_files(self, task: Task, image_id: str, path: str, volume: str) -> str:
        """Bring the image's files in a volume up to date. No program may use it. Raises ContainerError.

        Returns the name of the volume that has the task's versions of replaced files; empty if there are none.
        """
        name, data = volume.removeprefix(NAMED), self._data(volume)
        try:
            async with self._volumes.lock(name):
                await self._refresh(Mode.REPLACE, task, image_id, path, data)
                return await implicit.keep_replaced_files(self._volumes, name)
        except OSError as error:
            raise ContainerError(f"the image's files in volume {name} could not be updated: {error}") from None

    async def _refresh(self, mode: Mode, task: Task, image_id: str, path: str, data: Path) -> None:
        paths, given = self._directories.paths(task.id), task.spec.container.mounts
        listing, users = await in_thread(read_listing, data), None if task.spec.container.userns else self._users()
        number = next((number for number, one in enumerate(given) if is_shipped(one) and target_of(one) == path), None)
        place = shipped_files.place_beneath(paths, path) if number is None else paths.bundle / f"images/{number}"
        if seed := await in_thread(shipped_files.read_seed, place):
            content, image_id = Path(seed.content), seed.version
            await in_thread(_give, data, seed, users)
        else:
            # A written file that the new version lacks stays as it is. So do those that a named volume has received.
            is_received = listing.image_id.startswith(SHIPPED_FOLDER) and mount_at(path, given) is not None
            if listing.image_id.startswith(SHIPPED_FILE) or (
                is_received and await in_thread(implicit.has_writes, data)
            ):
                return
            content = await in_thread(rootfs_paths.resolve, paths.rootfs, path)
            if not listing.files and not await in_thread(image_volumes.holds_files, content):
                is_new_image = mode is Mode.REPLACE and task.inherited_volumes.image_id not in ("", image_id)
                if is_new_image and not await in_thread(implicit.has_writes, data):
                    # An unwritten volume gets the directories and owners that a new one would have.
                    await copy_up(content, data, users, merges=True, keeps_owners=True)
                return
            if not await in_thread(is_dir, content):
                # The image lacks the path, and the container's mount point is in a mount above it.
                await in_thread((content := place / "empty").mkdir, parents=True, exist_ok=True)
        mounts = json.loads(await in_thread(paths.config.read_bytes))["mounts"]
        below = image_volumes.mount_points_below(path, (mount["destination"] for mount in mounts))
        # A refresh skips what these mounts hide, so another one is due when they change.
        image_id = " ".join([image_id, *sorted(set(below) - {LIST_FOLDER})])
        if (listing.image_id, listing.settings) != (version := (image_id, implicit.settings_of(task))):
            created = (await in_thread(paths.config.stat)).st_mtime_ns
            await implicit.refresh(mode, content, data, version, below, users, created)

    def has_stale_working_directory(self, container_id: str) -> bool:
        """Whether a created container has entered another directory than its path now leads to. Blocks."""
        paths = self._directories.paths(container_id)
        with suppress(OSError):
            if (record := Record.read(paths.bundle)) is not None:
                process, path = Path(f"/proc/{record.pid}"), json.loads(paths.config.read_bytes())["process"]["cwd"]
                entered, wanted = (process / "cwd").stat(), rootfs_paths.resolve(process / "root", path)
                return not (lexists(wanted) and os.path.samestat(entered, wanted.stat()))
        return False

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
