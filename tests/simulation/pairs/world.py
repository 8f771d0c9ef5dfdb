"""Extends volumes/world.py with every kind of storage, and with the control API.

Each machine has its own /srv, and all of them share /nfs. An image whose name begins with `volume` has a VOLUME.
"""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

from flota.manager.control.servicer import Control
from flota.manager.operations.operation import Operations
from flota.manager.volumes.moves.nodes import CalledTransferNodes
from flota.manager.volumes.tracking.bind_tracker import BindTracker
from flota.v1.types_pb2 import Mount
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from flota.worker.images.config import ImageConfig
from flota.worker.kept_files.places import own_directory
from flota.worker.runtime.container import ContainerError
from flota.worker.volumes.transfer.calls import TransferCalls
from tests.simulation.pairs.promises import Promises
from tests.simulation.volumes import implicit_kernel
from tests.simulation.volumes import world as with_disks
from tests.unit.worker.node import FakeImage


@dataclass(frozen=True)
class Mounted:
    """What a program finds at a path of its container. The `source` of a VOLUME or of shipped files is empty."""

    target: str
    source: str
    directory: Path
    is_written: bool


def _path_of(mount):
    """The path or the export that the mount stands for, or "" for a volume that flota keeps."""
    return mount.source if mount.type == Mount.TYPE_BIND else mount.volume_driver.options.get("device", "")


class Kernel(implicit_kernel.Kernel):
    def __init__(self, machine):
        super().__init__(machine)
        self._containers = {}

    async def provide(self, reference, credentials=None, service_id=""):
        image = await super().provide(reference, credentials, service_id)
        return image if reference.startswith("volume") else FakeImage(reference, ImageConfig())

    async def create(self, container):
        await super().create(container)
        self._containers[container.id] = container

    async def use_mount(self, container_id, mount):
        if mount.type == Mount.TYPE_VOLUME:
            await (self._machine.volumes.hold if _path_of(mount) else super().use_mount)(container_id, mount)

    async def carry_over_shipped(self, task, number, layers):
        raise ContainerError("the own copy of a running task is not simulated")

    def mounted(self, container_id):
        container = self._containers[container_id]
        given = [one for one in container.task.spec.container.mounts if one.type != Mount.TYPE_IMAGE]
        shipped = [one.target for one in container.task.spec.container.mounts if one.type == Mount.TYPE_IMAGE]
        found = [Mounted(one.target, one.source, self._directory_of(one), not one.read_only) for one in given]
        for number, path in enumerate((*container.image.volumes, *shipped), 10):
            kept = container.image_volumes.kept.get(path)
            directory = self.places.data(kept or own_directory(path, container_id, number))
            if kept is None:
                directory.mkdir(parents=True, exist_ok=True)
            found.append(Mounted(path, "", directory, True))
        return found

    def _directory_of(self, mount):
        if not (path := _path_of(mount)):
            return self._machine.volumes.mountpoint(mount.source)
        directory = (self._machine.disk if path.startswith("/srv/") else self._world.folder) / path.lstrip(":/")
        directory.mkdir(parents=True, exist_ok=True)
        return directory


class PathCalls(TransferCalls):
    async def CheckTask(self, request, context):
        return CheckTaskResponse(shared_sources=[path for path in map(_path_of, request.mounts) if "/nfs/" in path])


class Machine(with_disks.Machine):
    kernel_kind = Kernel

    def more_servicers(self, copies):
        return {"VolumeTransfers": PathCalls(copies, self.kernel, lambda: (self, ""))}


class World(with_disks.World):
    machine_kind, promises_kind = Machine, Promises

    @asynccontextmanager
    async def alive(self, nodes=3):
        check = CalledTransferNodes(with_disks.Calls(self), lambda image: asyncio.sleep(0, "")).check_task
        control = partial(Control, self.store, self.clock, self.rng, list)
        self.control = control(operations=Operations(self.store, self.clock, self.rng, check_task=check))
        # It stores what release 0.11.0 has accepted, and what nodes that did not answer could not object to.
        self.unasking_control = control()
        make = BindTracker.__init__
        with patch.object(BindTracker, "__init__", lambda tracker, store, clock, _: make(tracker, store, clock, check)):
            async with super().alive(nodes):
                yield self
