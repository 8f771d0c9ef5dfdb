"""A fake kernel whose containers have implicit volumes. Its image has an empty VOLUME at /data."""

import shutil
from dataclasses import replace
from types import SimpleNamespace

from flota.specs.volumes.implicit import labels_for
from flota.v1.types_pb2 import Mount
from flota.worker.images.config import ImageConfig
from flota.worker.kept_files import carry_over, choice
from flota.worker.kept_files.implicit_volumes import ImplicitVolumes
from flota.worker.kept_files.places import Places
from flota.worker.runtime.filesystem.rootfs import container_paths
from tests.simulation.volumes import world as with_disks

WITHOUT_VOLUME = "app:plain"


class Kernel(with_disks.Kernel):
    """Takes the steps of `Maker` that concern VOLUMEs."""

    def __init__(self, machine):
        super().__init__(machine)
        self.image = ImageConfig(volumes=("/data",))

    @property
    def places(self):
        return Places(self._machine.disk / "tasks", self._machine.volumes.directory)

    @property
    def _implicit(self):
        return ImplicitVolumes(SimpleNamespace(states=self.places.states), self._machine.volumes)

    async def create(self, container):
        task, volumes, disk = container.task, self._machine.volumes, self._machine.disk
        paths = container_paths(disk / "run", self.places.states, disk, container.id)
        (paths.rootfs / "data").mkdir(parents=True, exist_ok=True)
        await carry_over.before_mounting(volumes, self.places, container)
        if task.spec.container.image == WITHOUT_VOLUME:
            container = replace(container, image=ImageConfig())
        choice.choose(container, paths, self.places)
        await super().create(container)
        for path, kept in container.image_volumes.kept.items():
            if kept.volume:
                mount = Mount(source=kept.volume, volume_labels=labels_for(task, path))
                await volumes.hold(container.id, mount)
                await volumes.check_storage(mount)
            self.places.data(kept).mkdir(parents=True, exist_ok=True)

    async def remove(self, container_id, **keep):
        await super().remove(container_id, **keep)
        if not keep.get("keep_log"):
            shutil.rmtree(self.places.states / container_id, ignore_errors=True)

    def inspect(self, kept, digests):
        return self._implicit.inspect(kept, digests)

    async def carry_over(self, task, kept):
        return await carry_over.as_volume(self._machine.volumes, self.places, task, kept)

    async def remove_if_unwritten(self, name):
        await self._implicit.remove_if_unwritten(name)

    async def fill_volume(self, kept, former):
        for file in self.places.data(former).glob("*"):
            shutil.copy(file, self.places.data(kept))
