"""Turns a task's own directories and copies into implicit volumes, also while its program runs.

One of several replicas needs that when it becomes the only one, and so does a task of 0.11.0 or earlier.
"""

import asyncio
import copy
import errno
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import is_dir, lexists
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import (
    is_disposable,
    is_transient,
    target_of,
)
from flota.specs.volumes.implicit import labels_for, name_for
from flota.specs.volumes.kept_paths import KeptPaths
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver, KeptPath, Mount
from flota.worker.kept_files import list_files, own_copies, refreshing, seeds
from flota.worker.kept_files.implicit_volumes import ImplicitVolumes
from flota.worker.kept_files.places import Places, holds_files, new_volume, own_directory
from flota.worker.kept_files.refresh import Mode, Order
from flota.worker.runtime.container import Container
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.filesystem.mounts import Mounter
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.volumes.store import Volumes


@dataclass(frozen=True)
class CarryOver:
    """The methods raise OSError and ContainerError."""

    _directories: Directories
    _volumes: Volumes
    _implicit: ImplicitVolumes
    _mounter: Callable[[], Mounter]

    def of_unreported(self, task: Task) -> KeptPaths:
        """Return the kept paths of a container whose release, 0.10.0 or earlier, has recorded none. Blocks."""
        return of_running(task, self._directories.paths(task.id))

    async def carry_over(self, task: Task, kept: KeptPath) -> KeptPath:
        """See `as_volume`."""
        return await as_volume(self._volumes, self._places, task, kept)

    async def carry_over_others(self, task: Task, image_id: str, known: KeptPaths) -> KeptPaths:
        """Carry over the VOLUMEs of a running container that are not `known`, as they have files in the image.

        Returns those that have become volumes.
        """
        found = await in_thread(of_running, task, self._directories.paths(task.id), with_image_files=True)
        carried = {}
        for path in found.keys() - known.keys():
            data = self._places.data(found[path])
            if await in_thread(is_dir, data) and await in_thread(_can_rename, data, self._volumes):
                await self._implicit.refresh(Mode.NOTE, task, image_id, found[path])
            if (kept := await self.carry_over(task, found[path])).volume:
                carried[path] = kept
        return carried

    async def carry_over_shipped(self, task: Task, number: int, layers: Sequence[str]) -> KeptPath:
        """Make the implicit volume of a running container that has its own copy of an image mount, and return it.

        It has the files of `layers`, and gets the writes from `Saving.save_writes`.
        """
        mount, mounter, paths = task.spec.container.mounts[number], self._mounter(), self._directories.paths(task.id)
        path, place = target_of(mount), own_copies.original_of(paths, number).parent
        kept = new_volume(task, path)

        def mount_seed() -> seeds.Seed:
            whole = own_copies.mount_original(mounter, paths, number, layers)
            # The files of a copy have their container's user, and no idmapped mount shifts the layer.
            own = paths.state / "images" / str(number) / "upper" / mount.image_subpath
            uid, gid = (own.lstat().st_uid, own.lstat().st_gid) if lexists(own) else (0, 0)
            return seeds.seed_of(place, whole, mount, layers, uid, gid)

        seed = await mounter.call(mount_seed)
        volume = Mount(source=kept.volume, volume_labels=labels_for(task, path))
        data = await self._volumes.use(task.id, volume, Path(seed.content))
        async with self._volumes.lock(kept.volume):
            version = refreshing.version_of(task, seed.kind, seed.digest)
            await refreshing.run(
                Order(Mode.NOTE, version, self._volumes.has_lists_outside), Path(seed.content), data, None
            )
            await in_thread(seeds.give_volume, data, seed.uid, seed.gid)
        return kept

    @property
    def _places(self) -> Places:
        return Places(self._directories.states, self._volumes.directory)


async def before_mounting(volumes: Volumes, places: Places, container: Container) -> None:
    """Turn the directories into volumes before the container mounts them, as their former task may do that too."""
    task, own = container.task, container.image_volumes.kept
    for former in kept_paths.inherited(task.inherited_volumes).values():
        kept_paths.pass_on(task.inherited_volumes, [await as_volume(volumes, places, task, former)])
    own.update({path: await as_volume(volumes, places, task, kept) for path, kept in own.items()})


async def as_volume(volumes: Volumes, places: Places, task: Task, kept: KeptPath) -> KeptPath:
    """Return the record with the implicit volume that its directory has become, or else unchanged."""
    if kept.volume or not task.inherited_volumes.makes_volumes:
        return kept
    carried = copy.deepcopy(kept)
    carried.volume = name_for(task, kept.path, kept.directory)
    is_volume = await rename(volumes, places.data(kept), carried.volume, labels_for(task, kept.path), task.id)
    return carried if is_volume else kept


def _can_rename(data: Path, volumes: Volumes) -> bool:
    """Whether the directory is on the volumes' mount. rename(2) checks that before it looks for its source. Blocks."""
    volumes.directory.mkdir(0o700, exist_ok=True)
    try:
        (data.parent / "missing").rename(volumes.directory / ".missing")
    except OSError as error:
        return error.errno == errno.ENOENT
    return False


async def rename(volumes: Volumes, data: Path, name: str, labels: Mapping[str, str], user: str) -> bool:
    """Rename a task's directory to a volume, which `user` then uses. Return whether the volume has the files.

    A container keeps its mount. The volume's record is on the disk before the rename, which is the only step that
    touches the files, so a later call completes an interrupted one. Raises OSError, ContainerError.
    """
    if await asyncio.to_thread(is_dir, data):
        if not await asyncio.to_thread(_can_rename, data, volumes):
            return False
    elif await asyncio.to_thread(volumes.get, name) is None:
        return False
    await volumes.create(name, Driver(), labels, user)

    def move() -> None:
        if is_dir(data):
            list_files.copy(data, volumes.mountpoint(name))
            sync_directory(volumes.directory)
            # This replaces only an empty directory.
            data.rename(volumes.mountpoint(name))
            sync_directory(volumes.directory / name)
            sync_directory(data.parent)

    async with volumes.lock(name):
        await in_thread(move)
    await volumes.check_storage(Mount(source=name))
    return True


def of_running(task: Task, paths: ContainerPaths, *, with_image_files: bool = False) -> KeptPaths:
    """Return the directories of a container that was created without implicit volumes. Raises OSError."""
    given, kept = task.spec.container.mounts, {}
    for mount in json.loads(paths.config.read_bytes())["mounts"]:
        path, found = mount["destination"], re.search(rf"/{task.id}/volumes/(\d+)/_data$", mount.get("source", ""))
        if found is None or int(found[1]) < len(given) or is_transient(path) or is_disposable(path, given):
            continue
        if with_image_files or not holds_files(rootfs_paths.resolve(paths.rootfs, path)):
            kept[path] = own_directory(path, task.id, found[1])
    return kept
