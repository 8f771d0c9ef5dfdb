"""What a worker reports about volumes on a disk that fails."""

import errno
import os
from itertools import chain, repeat

import pytest

from flota.base.files import file_systems
from flota.v1.types_pb2 import Mount
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volume, Volumes


@pytest.fixture
def volumes(tmp_path, synced):
    volumes = Volumes(tmp_path / "volumes")
    volumes.create_files(Volume("data", "2026-01-01T00:00:00+00:00"))
    all_described(volumes)
    volumes.directory_changed()
    return volumes


@pytest.mark.parametrize(
    ("first", "later", "has_failed"),
    [(errno.EIO, errno.EIO, True), (errno.EIO, errno.ENODATA, False), (errno.ENOTSUP, errno.ENOTSUP, False)],
    ids=["shut down", "one failed call", "no extended attributes"],
)
def test_only_repeated_io_errors_are_reported_and_only_while_they_last(volumes, monkeypatch, first, later, has_failed):
    numbers = chain([first], repeat(later))

    def fail(*arguments):
        raise OSError(next(numbers), "failed")

    with monkeypatch.context() as patch:
        patch.setattr(os, "getxattr", fail)
        assert volumes.directory_changed() == has_failed
        [shown] = all_described(volumes)
        assert (shown.is_read_only, "Input/output error" in shown.storage_fault) == (has_failed, has_failed)
    assert volumes.directory_changed() == has_failed
    [shown] = all_described(volumes)
    assert (shown.is_read_only, shown.storage_fault) == (False, "")


@pytest.mark.parametrize("has_own_disk", [True, False])
def test_a_read_only_system_disk_is_told_from_the_disk_of_the_volumes(volumes, monkeypatch, has_own_disk):
    monkeypatch.setattr(file_systems, "is_read_only", lambda path: path != volumes.directory or not has_own_disk)
    assert volumes.directory_changed()
    [shown] = all_described(volumes)
    assert (shown.is_read_only, shown.only_system_disk_failed) == (True, has_own_disk)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_disk_that_returns_keeps_only_the_users_that_still_exist(volumes, tmp_path, restarts):
    volumes.adopt_users(set())
    for user in ("removed", "running"):
        await volumes.hold(user, Mount(source="data"))
    disk = volumes.directory.rename(tmp_path / "in repair")
    await volumes.release("removed")
    disk.rename(volumes.directory)
    if restarts:
        volumes = Volumes(volumes.directory)
        volumes.drop_stale_users()
        assert volumes.users("data") == {"removed", "running"}
        volumes.adopt_users({"running"})
    volumes.drop_stale_users()
    assert volumes.users("data") == {"running"}
