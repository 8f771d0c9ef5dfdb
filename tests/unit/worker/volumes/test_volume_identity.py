"""Storage markers on real directories, and mounts that an image's VOLUME hides."""

import errno
import os
import shutil
import tempfile

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.v1.types_pb2 import Driver
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes import storage_markers, store
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.hidden_mounts import hidden_volumes, unmounted_volumes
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


async def test_deleting_all_files_does_not_count_as_replaced_storage(volumes, tmp_path):
    await volumes.use("task", MOUNT, tmp_path)
    (volumes.mountpoint("data") / "rows").unlink()
    await volumes.use("next", MOUNT, tmp_path)


async def test_a_state_directory_that_was_copied_without_attributes_is_usable(volumes, tmp_path):
    await volumes.use("task", MOUNT, tmp_path)
    for path in (volumes.mountpoint("data"), volumes.directory / "data"):
        os.removexattr(path, storage_markers.ATTRIBUTE)
    await volumes.use("next", MOUNT, tmp_path)
    assert all_described(volumes)[0].generation == 2
    replace_data(volumes)
    assert all_described(volumes)[0].storage_fault


@pytest.mark.parametrize("mark", [None, b"other 1"])
async def test_a_state_directory_without_attributes_accepts_no_empty_or_foreign_storage(volumes, tmp_path, mark):
    await volumes.use("task", MOUNT, tmp_path)
    os.removexattr(volumes.directory / "data", storage_markers.ATTRIBUTE)
    if mark is None:
        replace_data(volumes)
    else:
        os.setxattr(volumes.mountpoint("data"), storage_markers.ATTRIBUTE, mark)
    with pytest.raises(BadContainer, match="is not mounted, or was replaced"):
        await volumes.use("next", MOUNT, tmp_path)


async def test_storage_without_attributes_is_identified_by_its_file_system_type(volumes, tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOTSUP, "not supported")

    with monkeypatch.context() as share:
        share.setattr(os, "setxattr", unsupported)
        share.setattr(storage_markers, "_file_system", lambda path: "nfs")
        await volumes.use("task", MOUNT, tmp_path)
        await volumes.use("next", MOUNT, tmp_path)
    with pytest.raises(BadContainer, match="is not mounted: it was on a file system of type nfs"):
        await volumes.use("last", MOUNT, tmp_path)


@pytest.mark.parametrize(("is_shared", "is_checked"), [(True, False), (False, True)])
def test_a_bind_of_a_temporary_directory_may_be_empty_after_a_reboot(tmp_path, is_shared, is_checked):
    def boot():
        (tmp_path / "_data").unlink(missing_ok=True)
        (tmp_path / "_data").symlink_to(tempfile.mkdtemp(dir=memory))

    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        boot()
        storage_markers.advance(tmp_path, is_shared)
        is_marked = storage_markers.recorded(tmp_path) != storage_markers.Mark()
        boot()
        assert is_marked == is_checked
        assert is_checked or not storage_markers.fault(tmp_path)


async def test_a_volume_filled_from_a_readers_image_counts_as_empty_until_a_writer_uses_it(tmp_path, monkeypatch):
    async def copy_up(content, data, users):
        shutil.copytree(content, data, dirs_exist_ok=True)

    # The real copy needs root.
    monkeypatch.setattr(store, "copy_up", copy_up)
    (image := tmp_path / "image").mkdir()
    (image / "index.html").write_text("welcome")
    volumes = Volumes(tmp_path / "volumes")
    await volumes.use("reader", parse_mount("source=data,target=/data,readonly"), image)
    await volumes.mark_unmarked()
    assert all_described(volumes)[0].is_empty
    await volumes.use("writer", MOUNT, image)
    assert not all_described(volumes)[0].is_empty


async def test_a_volume_with_a_users_files_does_not_count_as_empty_after_a_read_only_use(volumes, tmp_path):
    await volumes.use("reader", parse_mount("source=data,target=/data,readonly"), tmp_path)
    assert not all_described(volumes)[0].is_empty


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


@pytest.mark.parametrize(
    ("mount", "unmounted"),
    [
        ("source=db,target=/other", ["/srv/db"]),
        ("type=image,source=files,target=/srv", ["/srv/db"]),
        ("type=bind,source=/db.conf,target=/srv/db/db.conf", ["/srv/db"]),
        ("type=tmpfs,target=/srv/db", []),
        ("source=db,target=/srv/db/data", []),
        ("source=db,target=/srv", []),
    ],
)
def test_a_volume_of_the_image_without_a_mount_is_reported(mount, unmounted):
    assert unmounted_volumes([parse_mount(mount)], ["/srv/db/"]) == unmounted
