"""An ended task's writes to shipped files are merged into a volume."""

import errno
import os

import pytest

from flota.v1.types_pb2 import Driver, Mount
from flota.worker.kept_files import list_files, listing, merging, written_copies
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.filesystem.rootfs import container_paths
from flota.worker.volumes.store import Volumes

MOUNT = Mount(target="/data", image_subpath="content", image_writable=True)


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
        await written_copies.save(MOUNT, 0, paths, volumes, "saved", {})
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


def ended_task(tmp_path, name, files):
    paths = container_paths(tmp_path / "run", tmp_path / "state", tmp_path / "skeleton", name)
    (place := paths.state / "images/0").joinpath("base").mkdir(parents=True)
    for path, text in files.items():
        (file := place / "upper/content" / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    for path in (place / "base", place):
        os.utime(path, (1, 1))
    return paths


def read(top):
    return {str(path.relative_to(top)): path.read_text() for path in top.rglob("*") if path.is_file()}


@pytest.fixture(params=["one disk", "two disks"])
def volumes(request, tmp_path, monkeypatch):
    if request.param == "two disks":
        monkeypatch.setattr(merging, "_renames", lambda *_: False)
    return Volumes(tmp_path / "volumes")


@pytest.mark.parametrize(("user", "log", "other"), [("", "2", "1"), ("reader", "1", "2")])
async def test_no_task_overwrites_the_files_of_another(tmp_path, volumes, user, log, other):
    await volumes.create("saved", Driver(), {}, user)
    first = {"up/a": "1", "up/log": "1", "shape/file": "1"}
    second = {"up/b": "2", "up/log": "2", "shape": "2"}
    for name, files in (("t1", first), ("t2", second)):
        assert await written_copies.save(MOUNT, 0, ended_task(tmp_path, name, files), volumes, "saved", {})
    shapes = {"shape/file": "1", "shape.~1~": "2"} if user else {"shape.~1~/file": "1", "shape": "2"}
    assert read(volumes.mountpoint("saved")) == {"up/a": "1", "up/b": "2", "up/log": log, "up/log.~1~": other} | shapes


async def test_the_copy_of_a_step_is_saved_and_replaces_no_file_of_the_program(tmp_path, volumes):
    paths = ended_task(tmp_path, "t1", {"rows": "program"})
    step = ended_task(tmp_path, "step", {"rows": "step", "log": "step"}).state / "images/0"
    for path in (step / "base", step):
        os.utime(path, (2, 2))
    step.rename(paths.state / "images/0-2")
    assert await written_copies.save(MOUNT, 0, paths, volumes, "saved", {}, replaces=True)
    assert read(volumes.mountpoint("saved")) == {"rows": "program", "log": "step"}


@pytest.mark.parametrize("user", ["", "reader"])
async def test_the_runs_of_a_job_add_only_new_names(tmp_path, volumes, user):
    await volumes.create("saved", Driver(), {}, user)
    for run in "123":
        paths = ended_task(tmp_path, run, {"log": run, f"out/{run}": run})
        (paths.state / "images/0/upper/content/latest").symlink_to(f"out/{run}")
        await written_copies.save(MOUNT, 0, paths, volumes, "saved", {}, replaces=True)
    assert read(volumes.mountpoint("saved")) == {"log": "3", "latest": "3", "out/1": "1", "out/2": "2", "out/3": "3"}


async def test_equal_files_are_kept_once_and_a_link_is_not_followed(tmp_path, volumes):
    await volumes.create("saved", Driver(), {})
    (outside := tmp_path / "outside").mkdir()
    (volumes.mountpoint("saved") / "up").symlink_to(outside)
    for name in ("t1", "t2"):
        await written_copies.save(MOUNT, 0, ended_task(tmp_path, name, {"up/a": "1"}), volumes, "saved", {})
    assert (read(volumes.mountpoint("saved")), os.listdir(outside)) == ({"up/a": "1"}, [])


async def test_the_writes_outlast_their_container_on_a_full_disk(tmp_path, volumes, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    paths = ended_task(tmp_path, "t1", {"up/a": "1", "b": "2"})
    with monkeypatch.context() as patched, pytest.raises(OSError, match="full"):  # noqa: PT012
        patched.setattr(merging, "_move_file", fail)
        await written_copies.save(MOUNT, 0, paths, volumes, "saved", {})
    directories = Directories(tmp_path / "run", tmp_path / "state", tmp_path / "oci")
    directories.states = tmp_path / "state"
    directories.delete("t1", keep_log=True, keep_files=False)
    assert not (paths.state / "images").exists()
    assert await written_copies.save(MOUNT, 0, paths, volumes, "saved", {})
    assert read(volumes.mountpoint("saved")) == {"up/a": "1", "b": "2"}


async def test_a_single_file_keeps_the_inode_that_the_next_task_has_mounted(tmp_path, volumes):
    await volumes.create("implicit", Driver(), {})
    data = volumes.mountpoint("implicit")
    with list_files.opened(data) as list_file:
        list_file.write(listing.Listing(listing.Version(listing.Kind.SHIPPED_FILE, "1")), is_final=True)
    (data / "data").write_text("shipped")
    with (data / "data").open() as mounted:
        await written_copies.save(MOUNT, 0, ended_task(tmp_path, "t1", {"": "row"}), volumes, "implicit", None)
        assert mounted.read() == "row"
    assert sorted(os.listdir(data)) == ["data"]
