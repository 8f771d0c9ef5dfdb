"""Marks on real directories, and mounts that an image's VOLUME hides."""

import errno
import os
import shutil

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.v1.types_pb2 import Driver
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes import marks
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.hidden import hidden_volumes
from flota.worker.volumes.store import Volumes

MOUNT = parse_mount("source=data,target=/data,volume-nocopy")


@pytest.fixture
async def volumes(tmp_path):
    volumes = Volumes(tmp_path / "volumes")
    await volumes.create("data", Driver(), {})
    (volumes.mountpoint("data") / "rows").write_text("precious")
    return volumes


def replace_data(volumes):
    shutil.rmtree(volumes.mountpoint("data"))
    volumes.mountpoint("data").mkdir()


async def test_a_volume_of_an_earlier_release_is_marked_without_a_change_to_its_files(volumes, tmp_path):
    record = (volumes.directory / "data/volume.json").read_bytes()
    await volumes.mark_unmarked()
    assert os.listdir(volumes.mountpoint("data")) == ["rows"]
    assert (volumes.directory / "data/volume.json").read_bytes() == record
    replace_data(volumes)
    with pytest.raises(BadContainer, match="the storage of volume data is not mounted, or was replaced"):
        await volumes.use("task", MOUNT, tmp_path)


async def test_deleting_all_files_is_no_swap(volumes, tmp_path):
    await volumes.use("task", MOUNT, tmp_path)
    (volumes.mountpoint("data") / "rows").unlink()
    await volumes.use("next", MOUNT, tmp_path)


async def test_a_state_directory_that_was_copied_without_attributes_is_usable(volumes, tmp_path):
    await volumes.use("task", MOUNT, tmp_path)
    for path in (volumes.mountpoint("data"), volumes.directory / "data"):
        os.removexattr(path, marks.ATTRIBUTE)
    await volumes.use("next", MOUNT, tmp_path)
    assert all_described(volumes)[0].generation == 2
    replace_data(volumes)
    assert all_described(volumes)[0].storage_fault


async def test_storage_without_attributes_is_known_by_its_file_system(volumes, tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOTSUP, "not supported")

    with monkeypatch.context() as share:
        share.setattr(os, "setxattr", unsupported)
        share.setattr(marks, "_file_system", lambda path: "nfs")
        await volumes.use("task", MOUNT, tmp_path)
        await volumes.use("next", MOUNT, tmp_path)
    with pytest.raises(BadContainer, match="is not mounted: it was on a file system of type nfs"):
        await volumes.use("last", MOUNT, tmp_path)


async def test_a_removal_is_reported_after_a_restart(volumes, tmp_path):
    await volumes.use("task", MOUNT, tmp_path)
    await volumes.release("task")
    await volumes.remove("data")
    assert [one.name for one in Volumes(volumes.directory).identities.removed] == ["data"]


@pytest.mark.parametrize(
    ("mounts", "hidden"),
    [
        (["source=db,target=/var/lib/db"], ["/var/lib/db"]),
        (["type=bind,source=/srv,target=/var/"], ["/var/"]),
        (["source=db,target=/var/lib/db/data"], []),
        (["source=db,target=/var/lib/db", "source=inner,target=/var/lib/db/data/"], []),
        (["source=db,target=/var", "type=tmpfs,target=/var/lib"], []),
        (["source=db,target=/var/lib/d"], []),
        (["source=db,target=/var/lib/db,readonly"], []),
    ],
)
def test_a_volume_of_the_image_hides_the_mount_above_it(mounts, hidden):
    found = hidden_volumes([parse_mount(text) for text in mounts], ["/var/lib/db/data"])
    assert [one.target.rstrip("/") for one in found] == [path.rstrip("/") for path in hidden]
