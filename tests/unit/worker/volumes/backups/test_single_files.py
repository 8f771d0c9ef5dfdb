"""Listing and restoring single files of a backup, with the real restic."""

import os
import shutil

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.specs.errors import BadValue
from flota.specs.volumes.backup_paths import normalized
from flota.v1.backups_pb2 import BackupRepository, SaveVolumeRequest, SnapshotFilesRequest
from flota.worker.volumes.backups.single_files import put_back
from flota.worker.volumes.transfer import system
from tests.unit.worker.volumes.backups.files import CHEAP_KEYS, contents, write
from tests.unit.worker.volumes.backups.worker import Worker

ODD = ["a*", "a[1]", "a\\b", "a, $HOME "]


@pytest.mark.needs("restic")
async def test_files_are_listed_and_restored_and_nothing_else_is_lost(tmp_path, monkeypatch, synced):
    monkeypatch.setenv("PATH", f"{CHEAP_KEYS}:{os.environ['PATH']}")
    worker = Worker(tmp_path)
    await worker.calls.clean_up()
    (tmp_path / "nas").mkdir()
    saved = dict.fromkeys(["a1", *ODD, "docs/changed", "docs/deleted", "gone/deep/one", "gone/two"], "saved")
    data = write(worker.volumes.mountpoint("data"), **saved)
    (data / "gone/deep").chmod(0o751)
    access = BackupRepository(url=f"{tmp_path}/nas", volume="data", password=b"correct horse")
    made = await worker.calls.SaveVolume(SaveVolumeRequest(repository=access, plan={"live": True}), None)

    def request(*paths, **fields):
        return SnapshotFilesRequest(repository=access, snapshot=made.snapshot, paths=paths, **fields)

    async def listed(*paths):
        parts = [part async for part in worker.calls.ListSnapshotFiles(request(*paths), None)]
        return {one.path: (one.type, one.size_bytes) for part in parts for one in part.files}

    assert (await listed()).keys() == {*saved, "rows", "docs", "gone", "gone/deep"}
    assert await listed("a*", "gone/deep") == {"a*": ("file", 5), "gone/deep": ("dir", 0), "gone/deep/one": ("file", 5)}
    with pytest.raises(FailedPrecondition, match="has no 'absent'"):
        await listed("absent")

    await worker.calls.RestoreSnapshotFiles(request(*ODD, name="some"), None)
    assert contents(worker.volumes.mountpoint("some")) == dict.fromkeys(ODD, "saved")

    shutil.rmtree(data / "gone")
    (data / "docs/deleted").unlink()
    before = contents(write(data, **dict.fromkeys(["a1", "docs/changed", "docs/added"], "later")))
    with pytest.raises(FailedPrecondition, match="has no 'absent'"):
        await worker.calls.RestoreSnapshotFiles(request("absent", "docs", name="kept", in_place=True), None)
    assert contents(data) == before
    done = await worker.calls.RestoreSnapshotFiles(request("docs", "gone/deep/one", name="kept", in_place=True), None)
    assert contents(data) == before | dict.fromkeys(["docs/changed", "docs/deleted", "gone/deep/one"], "saved")
    assert (done.created, contents(worker.volumes.mountpoint("kept"))) == (True, {"docs/changed": "later"})
    assert (data / "gone/deep").stat().st_mode & 0o777 == 0o751


def test_no_volume_is_needed_if_nothing_is_replaced(tmp_path, synced):
    data = write(tmp_path / "data", **{"docs/other": "later"})
    put_back(write(tmp_path / "restored", **{"docs/one": "saved"}), data, kept=pytest.fail)
    assert contents(data) == {"docs/one": "saved", "docs/other": "later"}


@pytest.mark.parametrize("now", ["file", "link", "directory"])
def test_nothing_changes_if_only_one_side_has_a_directory(tmp_path, now):
    restored = write(tmp_path / "restored", a="saved", **{"b" if now == "directory" else "b/one": "saved"})
    data, outside = write(tmp_path / "data", a="later"), write(tmp_path / "outside", one="outside")
    if now == "link":
        (data / "b").symlink_to(outside)
    else:
        write(data, **{"b" if now == "file" else "b/one": "later"})
    before = contents(tmp_path)
    with pytest.raises(FailedPrecondition, match="'b' is a directory in"):
        put_back(restored, data, kept=pytest.fail)
    assert contents(tmp_path) == before


def test_a_link_in_the_place_of_a_file_is_kept_and_not_followed(tmp_path, synced):
    data, outside = write(tmp_path / "data", b="later"), write(tmp_path / "outside", one="outside")
    (data / "a").symlink_to(outside / "one")
    put_back(write(tmp_path / "restored", a="saved"), data, lambda: tmp_path / "kept")
    assert (contents(data), contents(outside)) == ({"a": "saved", "b": "later"}, {"one": "outside"})
    assert (tmp_path / "kept/a").readlink() == outside / "one"


@pytest.mark.parametrize(
    ("before", "meanwhile", "after", "kept"),
    [
        ({"d/b": "later"}, {"d/a": "new"}, {"d/b": "later"}, {"d/a": "new"}),
        ({"d/a": "later"}, {"d/a": "new"}, {}, {"d/a": "new"}),
        ({"d/a": "later"}, {}, {}, {}),
        ({"b": "later"}, {"d/a": "new", "d/b": "new"}, {"b": "later", "d/b": "new"}, {"d/a": "new"}),
    ],
    ids=["created", "replaced", "removed", "directory created"],
)
def test_nothing_is_lost_that_a_task_writes_just_before_the_rename(
    tmp_path, monkeypatch, synced, before, meanwhile, after, kept
):
    def rename_after_the_task(*arguments):
        monkeypatch.setattr(system, "rename", rename)
        (data / "d/a").unlink(missing_ok=True)
        write(data, **meanwhile)
        rename(*arguments)

    data, rename = write(tmp_path / "data", **before), system.rename
    monkeypatch.setattr(system, "rename", rename_after_the_task)
    put_back(write(tmp_path / "restored", **{"d/a": "saved"}), data, lambda: tmp_path / "kept")
    assert (contents(data), contents(tmp_path / "kept")) == (after | {"d/a": "saved"}, kept)


def test_paths_are_relative_to_the_volume():
    assert normalized(["/docs//", "./docs/one", "docs2/./x", "docs"]) == ["docs", "docs2/x"]


@pytest.mark.parametrize("paths", [[""], ["/"], ["a/../../b"], ["a\0"], ["a" * 5000], ["a"] * 101])
def test_invalid_paths_are_refused(paths):
    with pytest.raises(BadValue):
        normalized(paths)
