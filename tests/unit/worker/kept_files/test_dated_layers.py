"""Shipped files that a service returns to are newer than those before them."""

import errno
import os
from unittest.mock import patch

import pytest

from flota.specs.images.image_ownership import files_repository
from flota.specs.volumes.shipped_times import note_shipped_times
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount
from flota.worker.kept_files import dated_layers
from flota.worker.volumes.store import Volumes
from tests.unit.worker.kept_files.files import read, write


def mount_of(version):
    source = f"{files_repository('shop')}:{version}"
    return Mount(type=Mount.TYPE_IMAGE, source=source, target="/app", image_subpath="content", read_only=True)


class Node:
    def __init__(self, folder):
        self.folder, self.volumes, self.service = folder, Volumes(folder / "volumes"), Service()

    def ship(self, version, time):
        content = write(self.folder / version, {"content/page": version}) / "content"
        for path in (content / "page", content):
            os.utime(path, (time, time))

    def deploy(self, version, now):
        before = ServiceSpec.FromString(self.service.spec.SerializeToString())
        self.service.spec.task.container.ClearField("mounts")
        self.service.spec.task.container.mounts.append(mount_of(version))
        note_shipped_times(self.service, before, now)

    async def start(self, version, task_id):
        (place := self.folder / "bundles" / task_id / "images/0").mkdir(parents=True)
        task, layer = Task(shipped_times=self.service.shipped_times), self.folder / version
        top = await dated_layers.provide(self.volumes, task, mount_of(version), layer, place) or layer
        assert read(top) == {"content/page": version}
        return (top / "content/page").stat().st_mtime

    @property
    def copies(self):
        return len(list(self.folder.glob("dated/*")))


@pytest.mark.parametrize("later", [5, 5000])
async def test_only_a_return_to_former_files_needs_a_copy_and_all_tasks_share_it(tmp_path, later):
    node = Node(tmp_path)
    for version, time in (("good", 1000), ("bad", 1000 + later)):
        node.ship(version, time)
        node.deploy(version, time + 1)
        assert (await node.start(version, version), node.copies) == (time, 0)
    node.deploy("good", back := 1000 + 2 * later)
    assert await node.start("good", "t1") == back
    node.deploy("good", back + 500)
    assert (await node.start("good", "t2"), node.copies) == (back, 1)

    for task_id, copies in (("t1", 1), ("t2", 0)):
        (tmp_path / "bundles" / task_id / "images/0/dated").unlink()
        await dated_layers.remove_unused(node.volumes, tmp_path / "bundles")
        assert node.copies == copies


async def test_files_that_were_shipped_long_before_their_first_use_are_new_then(tmp_path):
    node = Node(tmp_path)
    node.ship("held", 1000)
    node.deploy("held", 9000)
    assert await node.start("held", "t1") == 9000


def test_an_update_leaves_the_times_of_an_earlier_releases_files_and_of_other_images_alone():
    other = Mount(type=Mount.TYPE_IMAGE, source="models:2", target="/models")
    service = Service(spec={"task": {"container": {"mounts": [mount_of("1"), other]}}})
    note_shipped_times(service, ServiceSpec(task={"container": {"mounts": [mount_of("1")]}}), 1000)
    assert not service.shipped_times


async def test_a_rollback_starts_on_a_full_disk(tmp_path):
    node = Node(tmp_path)
    node.ship("good", 1000)
    node.deploy("good", 9000)
    with patch.object(dated_layers, "sync_file_system", side_effect=OSError(errno.ENOSPC, "full")):
        assert (await node.start("good", "t1"), node.copies) == (1000, 0)
