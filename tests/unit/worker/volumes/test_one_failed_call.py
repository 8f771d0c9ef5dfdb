"""One failed call does not make a volume look lost, replaced or outdated, which would cause a failover."""

import errno
import os

import pytest

from flota.worker.volumes import histories, storage_markers
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volume, Volumes
from tests.unit.io_faults.disk import Fault, sweep

pytestmark = pytest.mark.usefixtures("synced")


def used_volume(place):
    volumes = Volumes(place / "volumes")
    volumes.create_files(Volume("data", "2026-01-01T00:00:00+00:00"))
    (volumes.mountpoint("data") / "rows").write_text("row")
    storage_markers.advance(volumes.directory / "data", is_shared=False)
    volumes.branches.advance(volumes.mountpoint("data"))
    return volumes


async def report(place, disk):
    volumes = used_volume(place)
    found = expected = all_described(volumes)
    with disk.failing(OSError):
        found = all_described(volumes)
    assert found == expected


async def history(place, disk):
    data = used_volume(place).mountpoint("data")
    expected = histories.read(data), histories.duplicate(data)
    with disk.failing():
        assert (histories.read(data), histories.duplicate(data)) == expected


@pytest.mark.parametrize("operation", [report, history])
async def test_one_failed_call_changes_no_result(operation, tmp_path):
    assert await sweep(operation, tmp_path, Fault.FAILED_CALL)


@pytest.mark.parametrize(("call", "field"), [("read", "trouble"), ("scandir", "storage_fault")])
def test_a_call_that_keeps_failing_is_reported(tmp_path, monkeypatch, call, field):
    def fail(*arguments):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    volumes = used_volume(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        [shown] = all_described(volumes)
    assert "Input/output error" in getattr(shown, field)
