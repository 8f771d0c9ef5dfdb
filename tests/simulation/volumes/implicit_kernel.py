"""A fake kernel whose containers have implicit volumes. Its image has an empty VOLUME at /data."""

import asyncio
import shutil
from dataclasses import replace
from types import SimpleNamespace

from flota.specs.volumes.implicit import labels_for
from flota.specs.volumes.kept_files import NAMED
from flota.v1.types_pb2 import Mount
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.filesystem.rootfs import container_paths
from flota.worker.runtime.storage import image_volumes
from flota.worker.runtime.storage.kept_files import KeptFiles
from tests.simulation.volumes import world as with_disks

WITHOUT_VOLUME = "app:plain"


class Kernel(with_disks.Kernel):
    """Takes the steps of `Maker` that concern VOLUMEs."""

    def __init__(self, machine):
        super().__init__(machine)
        self.image = ImageConfig(volumes=("/data",))

    @property
    def places(self):
        return image_volumes.Places(self._machine.disk / "tasks", self._machine.volumes.directory)

    @property
    def _kept(self):
        return KeptFiles(SimpleNamespace(states=self.places.states), self._machine.volumes, asyncio.to_thread)

    async def create(self, container):
        task, volumes, disk = container.task, self._machine.volumes, self._machine.disk
        paths = container_paths(disk / "run", self.places.states, disk, container.id)
        (paths.rootfs / "data").mkdir(parents=True, exist_ok=True)
        for path, directory in list(task.inherited_volumes.directories.items()):
            task.inherited_volumes.directories[path] = await self.carry_over(task, path, directory)
        if task.spec.container.image == WITHOUT_VOLUME:
            container = replace(container, image=ImageConfig())
        image_volumes.choose(container, paths, self.places)
        await super().create(container)
        for path, directory in container.image_volumes.kept.items():
            if directory.startswith(NAMED):
                mount = Mount(source=directory.removeprefix(NAMED), volume_labels=labels_for(task, path))
                await volumes.hold(container.id, mount)
                await volumes.check_storage(mount)
            self.places.data(directory).mkdir(parents=True, exist_ok=True)

    async def remove(self, container_id, **keep):
        await super().remove(container_id, **keep)
        if not keep.get("keep_log"):
            shutil.rmtree(self.places.states / container_id, ignore_errors=True)

    def holds_files(self, directory):
        return self._kept.holds_files(directory)

    async def carry_over(self, task, path, directory):
        return await self._kept.carry_over(task, path, directory)

    async def remove_if_unwritten(self, volume):
        await self._kept.remove_if_unwritten(volume)

    async def fill_volume(self, volume, directory):
        for file in self.places.data(directory).glob("*"):
            shutil.copy(file, self.places.data(volume))
