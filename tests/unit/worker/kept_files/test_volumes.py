"""The rename that makes an implicit volume of a task's directory, its replaced files, and its removal."""

import errno
import os
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from flota.specs.volumes.implicit import IMPLICIT
from flota.specs.volumes.kept_names import original_of
from flota.specs.volumes.volume_labels import DELETED_VERSIONS, SINGLE_FILES
from flota.v1.types_pb2 import Driver
from flota.worker.kept_files import carry_over, saved
from flota.worker.kept_files.implicit_volumes import ImplicitVolumes
from flota.worker.kept_files.refresh import ASIDE
from flota.worker.volumes.store import Volume, VolumeInUse, Volumes
from tests.unit.worker.kept_files.files import read, write


async def test_replaced_files_become_a_volume(tmp_path):
    volumes = Volumes(tmp_path / "volumes")
    await volumes.create("db.data", Driver(), {})
    write(volumes.mountpoint("db.data") / ASIDE, {"conf": "mine"})
    names = [await saved.keep_replaced_files(volumes, "db.data") for _ in range(2)]
    _, kept = volumes.all()
    assert names == [kept.name, ""]
    assert (original_of(kept.name), read(volumes.mountpoint(kept.name))) == ("db.data", {"conf": "mine"})
    assert SINGLE_FILES in kept.labels


async def test_all_deploys_share_one_volume_of_replaced_files_and_leave_earlier_ones_alone(tmp_path):
    volumes = Volumes(tmp_path / "volumes")
    await volumes.create("db.data", Driver(), {})
    others = {"db.data.replaced-20260101-000000-aaaa": {SINGLE_FILES: ""}, "db.data.replaced-20260101-000000-bbbb": {}}
    for name, labels in others.items():
        volumes.create_files(Volume(name, "", labels))
        write(volumes.mountpoint(name), {"conf": "earlier"})
    names = set()
    for text in "123":
        write(volumes.mountpoint("db.data") / ASIDE, {"conf": text})
        names.add(await saved.keep_replaced_files(volumes, "db.data"))
    [name] = names
    assert read(volumes.mountpoint(name)) == {"conf": "3", "conf.~1~": "1", "conf.~2~": "2"}
    assert volumes.get(name).labels[DELETED_VERSIONS] == "0"
    assert [read(volumes.mountpoint(one)) for one in others] == [{"conf": "earlier"}] * 2
    assert not os.listdir(volumes.mountpoint("db.data"))


async def test_an_interrupted_carry_over_is_completed(tmp_path):
    volumes, data = Volumes(tmp_path / "volumes"), write(tmp_path / "tasks/t1/_data", {"rows": "1"})
    inode, rename = data.stat().st_ino, Path.rename

    def fail(source, target):
        if source == data:
            raise OSError(errno.ENOSPC, "full")
        return rename(source, target)

    with patch.object(Path, "rename", fail), pytest.raises(OSError, match="full"):
        await carry_over.rename(volumes, data, "db.data", {}, "t1")
    assert read(data) == {"rows": "1"}
    for user in ("t1", "t2"):
        assert await carry_over.rename(volumes, data, "db.data", {}, user)
    assert (volumes.mountpoint("db.data").stat().st_ino, volumes.users("db.data")) == (inode, {"t1", "t2"})
    assert not await carry_over.rename(volumes, data, "db.other", {}, "t3")


async def test_a_directory_on_another_disk_stays(tmp_path):
    volumes, data = Volumes(tmp_path / "volumes"), write(tmp_path / "tasks/t1/_data", {"rows": "1"})
    with patch.object(Path, "rename", side_effect=OSError(errno.EXDEV, "other disk")):
        assert not await carry_over.rename(volumes, data, "db.data", {}, "t1")
    assert (read(data), volumes.all()) == ({"rows": "1"}, [])


async def test_only_an_unused_implicit_volume_without_writes_is_removed(tmp_path):
    volumes = Volumes(tmp_path / "volumes")
    for name in ("empty", "written", "named", "used"):
        await volumes.create(name, Driver(), {} if name == "named" else {IMPLICIT: "/data"}, "t1" * (name == "used"))
    write(volumes.mountpoint("written"), {"rows": "1"})
    for volume in volumes.all():
        with suppress(VolumeInUse):
            await ImplicitVolumes(SimpleNamespace(), volumes).remove_if_unwritten(volume.name)
    assert [volume.name for volume in volumes.all()] == ["named", "used", "written"]
