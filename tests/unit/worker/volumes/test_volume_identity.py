"""Storage markers on real directories, and mounts that an image's VOLUME hides."""

import errno
import os
import shutil
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.runtime.container import BadContainer, ContainerError, WrongStorage
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import driver_mounts, histories, storage_markers, store
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.hidden_mounts import hidden_volumes, unmounted_volumes
from flota.worker.volumes.store import Volumes

MOUNT = parse_mount("source=data,target=/data,volume-nocopy")


@pytest.fixture
async def volumes(tmp_path, synced, no_open_files):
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
        share.setattr(storage_markers, "file_system_of", lambda path: "nfs")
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


def reports_of(volumes):
    """Return a dictionary of the volumes as the managers know them, which only announced changes update."""

    def report():
        reports.clear()
        reports.update((found.name, found) for found in all_described(volumes))

    reports, volumes.changed = {}, report
    report()
    return reports


async def test_an_earlier_duplicate_is_refused_until_a_user_accepts_it(volumes, tmp_path, synced):
    reports, data = reports_of(volumes), volumes.mountpoint("data")
    await volumes.use("task", MOUNT, tmp_path)
    assert "_data" in synced
    earlier, first = os.getxattr(data, storage_markers.ATTRIBUTE), volumes.get("data")
    await volumes.use("task", MOUNT, tmp_path)
    assert await volumes.accept("data", Driver(), {}, only_if_changed=True) == first
    os.setxattr(data, storage_markers.ATTRIBUTE, earlier)
    for mount in (MOUNT, parse_mount("source=data,target=/data,ro,on-loss=empty")):
        with pytest.raises(BadContainer, match="is an earlier state"):
            await volumes.use("task", mount, tmp_path)
    assert "earlier state" in reports["data"].storage_fault
    assert (second := await volumes.accept("data", Driver(), {}, only_if_changed=True)) != first
    assert (reports["data"].storage_fault, reports["data"].is_requested) == ("", True)
    await volumes.use("task", MOUNT, tmp_path)
    assert reports["data"].generation == 3
    assert await volumes.accept("data", Driver(), {}) != second


async def test_a_cache_gets_a_new_identity_only_when_its_storage_is_gone(volumes, tmp_path):
    cache, first = parse_mount("source=data,target=/data,volume-nocopy,on-loss=empty"), volumes.get("data")
    shutil.rmtree(await volumes.use("task", cache, tmp_path))
    assert volumes.get("data") == first
    assert os.listdir(await volumes.use("task", cache, tmp_path)) == []
    assert volumes.get("data") != first


@pytest.mark.parametrize(
    ("expected", "error"),
    [
        ({}, ""),
        ({"generation": 1}, "earlier state"),
        ({"created_at": {"seconds": 5}}, "another volume"),
        ({"copied_serial": 1}, "older than its copy"),
    ],
)
async def test_a_task_starts_only_on_the_expected_volume(volumes, expected, error):
    reports, lineage = reports_of(volumes), volumes.identities.lineage(volumes.get("data"))
    lineage.MergeFrom(type(lineage)(**expected))
    volumes.check_existing(Task(existing_volumes=["data"]))
    task = Task(existing_volumes=["data"], expected_volumes={"data": lineage})
    with pytest.raises(BadContainer, match=error) if error else nullcontext():
        volumes.check_existing(task)
    assert bool(reports["data"].storage_fault) == ("copied_serial" in expected)
    await volumes.remove("data")
    is_other = bool(expected.keys() - {"copied_serial"})
    with pytest.raises(BadContainer, match="has lost volume") if is_other else nullcontext():
        volumes.check_existing(task)


async def test_only_an_empty_volume_that_a_user_creates_counts_as_requested(volumes):
    reports = reports_of(restarted := Volumes(volumes.directory))
    await restarted.create("used", Driver(), {}, user="container")
    assert ("used" in reports, restarted.users("used")) == (True, {"container"})
    for name, options in (("data", {}), ("disk", {"device": "/srv", "type": "ext4"}), ("new", {})):
        await restarted.create(name, Driver(options=options), {})
    assert [name for name in reports if reports[name].is_requested] == ["new"]


async def test_first_files_a_mounted_disk_and_a_read_only_disk_are_noticed(volumes, monkeypatch):
    await volumes.create("new", Driver(), {})
    for change in (
        (volumes.mountpoint("new") / "rows").touch,
        lambda: monkeypatch.setattr(mounts, "below", lambda directory: [volumes.mountpoint("data")]),
        lambda: monkeypatch.setattr(store.file_systems, "is_read_only", lambda path: True),
    ):
        assert not all_described(volumes)[0].is_read_only
        volumes.directory_changed()
        assert not volumes.directory_changed()
        change()
        assert volumes.directory_changed()
    assert all_described(volumes)[0].is_read_only


async def test_only_named_local_data_is_marked_and_its_removal_reported(volumes):
    kinds = {
        "anonymous": {"labels": {ANONYMOUS: ""}},
        "copy": {"copy_of": "home"},
        "share": {"options": {"device": ":/a"}},
    }
    for name, fields in (kinds | {"unmounted": {"options": {"device": "/srv"}}, "empty": {}}).items():
        volumes.create_files(replace(volumes.get("data"), name=name, **fields))
        if name != "empty":
            (volumes.mountpoint(name) / "rows").touch()
    for _ in range(2):
        await volumes.mark_unmarked()
    await volumes.check_storage(Mount(source="anonymous"))
    assert [path.parent.name for path in volumes.directory.glob("*/storage.json")] == ["data"]
    assert [name for name, found in reports_of(volumes).items() if found.is_copy] == ["copy"]
    await volumes.prune(lambda volume: True)
    assert [(found.name, found.lineage.generation) for found in volumes.identities.removed] == [
        ("data", 1),
        ("empty", 0),
        ("unmounted", 0),
    ]


async def test_a_writer_waits_for_the_disk_that_it_has_used_before(volumes, tmp_path, monkeypatch):
    async def mount(name, options, data):
        if not is_attached:
            raise ContainerError("no such device")

    async def failure(options=""):
        try:
            await volumes.use("task", parse_mount(f"source=data,target=/data,volume-nocopy{options}"), tmp_path)
        except ContainerError as error:
            return type(error)

    monkeypatch.setattr(driver_mounts, "mount", mount)
    monkeypatch.setattr(storage_markers, "_VOLATILE", ())
    volumes.write(replace(volumes.get("data"), options={"device": "/dev/disk/by-label/data"}))
    reports, data, is_attached = reports_of(volumes), volumes.mountpoint("data"), False
    assert await failure() is ContainerError
    is_attached = True
    assert (await failure(), reports["data"].generation) == (None, 0)
    data.rename(tmp_path / "away")
    data.mkdir()
    assert (await failure(",ro"), await failure()) == (None, WrongStorage)
    assert (reports["data"].last_refusal, reports["data"].storage_fault) == ("is not mounted, or was replaced", "")
    (tmp_path / "away").rename(data)
    assert (await failure(), reports["data"].last_refusal) == (None, "")
    is_attached = False
    assert (await failure(), await failure(",on-loss=empty")) == (WrongStorage, ContainerError)


@pytest.mark.parametrize("was_marked", [False, True])
async def test_a_full_disk_keeps_no_task_from_starting_and_loses_no_mark(volumes, tmp_path, monkeypatch, was_marked):
    def full(*_):
        raise OSError(errno.ENOSPC, "full")

    if was_marked:
        await volumes.mark_unmarked()
    monkeypatch.setattr(os, "setxattr", full)
    await volumes.use("task", MOUNT, tmp_path)
    mark = storage_markers.recorded(volumes.directory / "data")
    assert (bool(mark.token), mark.generation, mark.file_system) == (was_marked, 1, "")


async def test_a_history_branches_for_other_receivers_and_after_a_restart(volumes, tmp_path):
    data = await volumes.use("task", MOUNT, tmp_path)
    for receivers in ("", "b", "", "b", "c"):
        volumes.branches.advance(data, frozenset(receivers))
    volumes.branches.end(data)
    for worker in (volumes, volumes, Volumes(volumes.directory)):
        await worker.use("task", MOUNT, tmp_path)
    assert [branch.count for branch in histories.read(data).branches] == [0, 4, 5, 6, 7]


@pytest.mark.parametrize("is_from_0_6_0", [False, True])
async def test_a_history_survives_the_loss_of_extended_attributes(volumes, tmp_path, is_from_0_6_0):
    data = await volumes.use("task", MOUNT, tmp_path)
    record = data.with_name("volume.json").read_bytes()
    history = volumes.branches.advance(data)
    if is_from_0_6_0:
        data.with_name("volume.json").write_bytes(record)
        await Volumes(volumes.directory).mark_unmarked()
    volumes.write(volumes.get("data"))
    os.removexattr(data, histories.attribute())
    assert histories.read(data) == history


async def test_a_history_goes_back_in_time_with_the_data(volumes, tmp_path):
    data = await volumes.use("task", MOUNT, tmp_path)
    earlier = volumes.branches.advance(data)
    volumes.branches.advance(data)
    histories.write(data, earlier)
    assert histories.read(data) == earlier


@pytest.mark.parametrize(
    ("name", "error"), [("a/b", "invalid volume name"), ("copy", "being received"), ("data", "cannot be used")]
)
async def test_an_invalid_received_or_unreadable_volume_is_neither_used_nor_pruned(volumes, name, error):
    volumes.receiving.add("copy")
    (volumes.directory / "data/volume.json").write_text("{")
    for call in (
        partial(volumes.create, name, Driver(), {}),
        partial(volumes.accept, name, Driver(), {}),
        partial(volumes.hold, "task", Mount(source=name)),
    ):
        with pytest.raises(BadContainer, match=error):
            await call()
    assert await volumes.prune(lambda volume: True) == ([], {})
    assert all_described(volumes)[0].trouble == Copies(volumes).obstacle(volumes.get("data")) != ""


async def test_the_first_mark_of_shared_storage_stays(volumes, monkeypatch, synced):
    def lose_race(size):
        os.setxattr(volumes.mountpoint("data"), storage_markers.ATTRIBUTE, b"first 0")
        return "second"

    monkeypatch.setattr(storage_markers, "_VOLATILE", ())
    monkeypatch.setattr(storage_markers, "secrets", SimpleNamespace(token_hex=lose_race))
    for _ in range(2):
        synced.clear()
        storage_markers.advance(directory := volumes.directory / "data", is_shared=True)
        assert (storage_markers.recorded(directory).token, storage_markers.fault(directory)) == ("first", "")
    assert not synced


async def test_an_unreadable_mark_is_not_mistaken_for_a_missing_one(volumes, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "failed")

    await volumes.mark_unmarked()
    monkeypatch.setattr(os, "getxattr", fail)
    with pytest.raises(OSError, match="failed"):
        storage_markers.fault(volumes.directory / "data")


async def test_a_disk_is_accepted_with_or_without_its_options(volumes):
    options = {"type": "ext4", "device": "/dev/disk/by-label/data"}
    for driver in (Driver(options=options), Driver()):
        assert (await volumes.accept("disk", driver, {})).options == options
