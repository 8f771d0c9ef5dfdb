"""An ended task's writes to shipped files become a volume."""

import os

import pytest

from flota.v1.objects_pb2 import Task
from flota.worker.runtime.filesystem.rootfs import container_paths
from flota.worker.runtime.storage import written_copies
from flota.worker.volumes.store import Volumes

MOUNT = {"target": "/data", "image_subpath": "content", "image_writable": True}
TASK = Task(id="t1", service_annotations={"name": "db"}, spec={"container": {"mounts": [MOUNT]}})


@pytest.fixture
def place(tmp_path):
    """The directory of the mount after a reboot, which has deleted the bundle."""
    place = tmp_path / "state/t1/images/0"
    for name in ("base", "upper"):
        (place / name).mkdir(parents=True)
    for path in (place / "base", place):
        os.utime(path, (1, 1))
    return place


async def saved_files(tmp_path):
    volumes = Volumes(tmp_path / "volumes")
    paths = container_paths(tmp_path / "run", tmp_path / "state", tmp_path / "skeleton", "t1")
    for _ in range(2):
        await written_copies.save(TASK, 0, paths, volumes)
    return [os.listdir(volumes.mountpoint(volume.name)) for volume in volumes.all()]


@pytest.mark.parametrize("is_written", [True, False])
async def test_only_what_is_newer_than_the_container_is_saved(tmp_path, place, is_written):
    (place / "upper/content").mkdir()
    (place / "upper/content/rows").write_text("row")
    if not is_written:
        os.utime(place)
    assert await saved_files(tmp_path) == [["rows"]] * is_written


async def test_a_link_in_the_subpath_is_not_followed(tmp_path, place):
    (tmp_path / "other").mkdir()
    (tmp_path / "other/file").write_text("of the node")
    (place / "upper/content").symlink_to(tmp_path / "other")
    assert await saved_files(tmp_path) == [["content"]]
    assert (tmp_path / "other/file").exists()
