"""Which mounts count as new, with real directories."""

import asyncio

import pytest

from flota.overlay import Sandbox
from flota.specs.containers.container_settings import volume_paths
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.images.config import ImageConfig
from flota.worker.runtime import new_volumes
from flota.worker.runtime.container import Container
from flota.worker.volumes.store import Volumes

VOLUME, BIND, TMPFS = Mount.TYPE_VOLUME, Mount.TYPE_BIND, Mount.TYPE_TMPFS


@pytest.mark.parametrize(
    ("mount", "declared", "is_new"),
    [
        (Mount(type=VOLUME, source="used"), ("/data/",), False),
        (Mount(type=VOLUME, source="used"), ("/other",), True),
        (Mount(type=VOLUME, source="used", volume_subpath="part"), (), True),
        (Mount(type=VOLUME, source="empty"), (), True),
        (Mount(type=VOLUME, source="absent"), (), True),
        (Mount(type=VOLUME, source="absent", read_only=True), (), False),
        (Mount(type=VOLUME), (), True),
        (Mount(type=TMPFS), (), False),
        (Mount(type=TMPFS), ("/data",), True),
        (Mount(type=BIND, source="used/_data"), (), False),
        (Mount(type=BIND, source="used/volume.json"), (), False),
        (Mount(type=BIND, source="empty/_data"), (), True),
    ],
)
def test_a_mount_without_earlier_data_is_new(tmp_path, monkeypatch, mount, declared, is_new):
    monkeypatch.chdir(tmp_path)
    task = Task()
    task.spec.container.mounts.add(target="/data").MergeFrom(mount)
    container = Container(task, ImageConfig(volumes=volume_paths(declared)), (), Sandbox(None, "", ()), "host")

    async def has_new_volume():
        volumes = Volumes(tmp_path)
        for name in ("used", "empty"):
            await volumes.create(name, Driver(), {})
        (volumes.mountpoint("used") / "part").mkdir()
        return new_volumes.needs_one(container, volumes) or await new_volumes.is_any_empty(container, volumes)

    assert asyncio.run(has_new_volume()) == is_new
