"""What a worker remembers of its disk's read and write errors."""

import asyncio
import errno
import os

import pytest

from flota.base import file_systems
from flota.base.background import cancel
from flota.worker.volumes import unreadable_files
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import system
from tests.unit.worker.volumes.bad_blocks import spoil

BAD_OFFSET = 20 << 20


@pytest.fixture
def volumes(tmp_path, synced):
    volumes = Volumes(tmp_path / "volumes")
    for name in ("data", "wal"):
        volumes.create_files(Volume(name, "2026-01-01T00:00:00+00:00"))
        (volumes.mountpoint(name) / "tables").mkdir()
        with (volumes.mountpoint(name) / "tables/rows").open("wb") as file:
            file.seek(BAD_OFFSET - 4096)
            file.write(b"x" * 8193)
    return volumes


async def reported(volumes):
    await volumes.unreadable_files.check()
    return {shown.name: list(shown.unreadable_files) for shown in all_described(volumes) if shown.unreadable_files}


@pytest.mark.parametrize("end", ["readable", "deleted", "volume removed"])
async def test_a_file_is_listed_while_its_reads_fail(volumes, monkeypatch, end):
    rows = volumes.mountpoint("data") / "tables/rows"
    with monkeypatch.context() as patch:
        spoil(patch, rows, BAD_OFFSET)
        volumes.unreadable_files.suspect(["data", "wal"], "tables/rows")
        assert await reported(volumes) == await reported(volumes) == {"data": [b"tables/rows"]}
        if end == "readable":
            patch.undo()
        elif end == "deleted":
            rows.unlink()
        else:
            await volumes.remove("data")
        assert await reported(volumes) == {}


async def test_one_failed_read_lists_nothing(volumes):
    volumes.unreadable_files.suspect(["data"], "tables/rows")
    assert await reported(volumes) == {}


async def test_a_file_that_grows_during_its_check_is_not_listed(volumes, monkeypatch):
    rows = volumes.mountpoint("data") / "tables/rows"
    rows.write_bytes(b"x" * 100)
    preadv = os.preadv

    def read_directly(descriptor, buffers, offset):
        # open(2): O_DIRECT refuses an offset that is not aligned.
        if offset % 512:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        count = preadv(descriptor, buffers, offset)
        with rows.open("ab") as log:
            log.write(b"x" * 100)
        return count

    monkeypatch.setattr(os, "preadv", read_directly)
    monkeypatch.setattr(unreadable_files, "_READS_IN_STEP", 1)
    volumes.unreadable_files.suspect(["data"], "tables/rows")
    assert await reported(volumes) == {}


async def test_a_check_follows_no_link_out_of_the_volume(volumes, monkeypatch):
    spoil(monkeypatch, volumes.mountpoint("wal") / "tables/rows", BAD_OFFSET)
    (volumes.mountpoint("data") / "other").symlink_to(volumes.mountpoint("wal") / "tables")
    volumes.unreadable_files.suspect(["data"], "other/rows")
    assert await reported(volumes) == {}


async def test_the_next_worker_lists_the_file_again(volumes, monkeypatch, tmp_path):
    spoil(monkeypatch, volumes.mountpoint("data") / "tables/rows", BAD_OFFSET)
    volumes.unreadable_files.suspect(["data"], "tables/rows")
    record = tmp_path / "unreadable.json"
    for worker in (volumes, Volumes(volumes.directory)):
        listed = asyncio.Event()
        worker.changed = listed.set
        running = asyncio.create_task(worker.unreadable_files.run(record))
        await listed.wait()
        assert worker.unreadable_files.paths("data") == ["tables/rows"]
        await cancel(running)


@pytest.mark.parametrize(("number", "has_errors"), [(errno.ENOSPC, True), (errno.EIO, True), (errno.EROFS, False)])
def test_a_failed_sync_counts_until_the_volumes_next_sync_cycle(volumes, monkeypatch, number, has_errors):
    def fail(descriptor):
        raise system.SyncFailed(number, os.strerror(number))

    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: None)
    monkeypatch.setattr(system, "sync_file_system", fail)
    errors = volumes.write_errors
    errors.sync()
    errors.note_copied("wal", errors.count())
    assert (errors.has_new_errors("data"), errors.has_new_errors("wal")) == (has_errors, False)


@pytest.mark.parametrize(("warnings", "has_errors"), [(3, False), (4, True), (0, False)])
def test_ext4_is_judged_by_its_warnings_since_the_last_sync_cycle(volumes, monkeypatch, warnings, has_errors):
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: warnings)
    volumes.write_errors.note_copied("data", 3)
    volumes.write_errors.note_failed_sync()
    assert volumes.write_errors.has_new_errors("data") == has_errors
