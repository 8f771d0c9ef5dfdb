"""What a worker remembers of its disk's read and write errors."""

import asyncio
import errno
import os

import pytest

from flota.base.background import cancel
from flota.base.files import file_systems
from flota.rpc.errors import FailedPrecondition
from flota.v1.objects_pb2 import VolumeSwap
from flota.v1.types_pb2 import Driver, WriteFailure
from flota.worker.volumes import failure_marks, unreadable_files
from flota.worker.volumes.backups.swap import swap
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import system
from tests.unit.worker.volumes.bad_blocks import spoil

BAD_OFFSET = 20 << 20
CREATED = "2026-01-01T00:00:00+00:00"


@pytest.fixture
def volumes(tmp_path, synced):
    volumes = Volumes(tmp_path / "volumes")
    for name in ("data", "wal"):
        volumes.create_files(Volume(name, CREATED))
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


@pytest.fixture
def ext4(monkeypatch):
    """The count of the disk's warnings, in a list. None stands for another file system."""
    warnings = [None]
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: warnings[0])
    return warnings


def next_worker(volumes, boot_id="boot"):
    worker = Volumes(volumes.directory)
    worker.write_errors.load(volumes.directory.parent / "write-errors.json", boot_id)
    worker.write_errors.check()
    return worker


def suspects(volumes):
    volumes.write_errors.check()
    return [shown.name for shown in all_described(volumes) if shown.HasField("write_failure")]


@pytest.mark.parametrize(("number", "has_failed"), [(errno.ENOSPC, True), (errno.EIO, True), (errno.EROFS, False)])
async def test_a_failed_sync_marks_the_volumes_with_data_until_each_is_accepted(
    volumes, ext4, monkeypatch, number, has_failed
):
    def fail(descriptor):
        raise system.SyncFailed(number, os.strerror(number))

    volumes.create_files(Volume("empty", CREATED))
    for other in (Volume("data.diverged-1", CREATED), Volume("share", CREATED, options={"type": "nfs"})):
        volumes.create_files(other)
        (volumes.mountpoint(other.name) / "rows").touch()
    with monkeypatch.context() as patch:
        patch.setattr(system, "sync_file_system", fail)
        volumes.write_errors.sync()
    assert suspects(volumes) == ["data", "wal"] * has_failed
    assert (await volumes.accept("wal", Driver(), {}, only_if_changed=True)).created == CREATED
    assert suspects(next_worker(volumes, "next boot")) == ["data"] * has_failed


def test_a_failed_sync_of_other_storage_marks_only_its_volume(volumes, ext4):
    volumes.create_files(Volume("share", CREATED, options={"type": "nfs"}))
    volumes.write_errors.note_failed_sync(["share"])
    assert suspects(volumes) == ["share"]


async def test_a_failure_outlasts_a_reboot_while_its_disk_takes_no_mark(volumes, ext4, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    with monkeypatch.context() as patch:
        patch.setattr(failure_marks, "write", refuse)
        worker = next_worker(volumes)
        worker.write_errors.note_failed_sync()
        assert suspects(worker) == ["data", "wal"]
        with pytest.raises(OSError, match="still fails"):
            await worker.accept("data", Driver(), {}, only_if_changed=True)
    assert suspects(next_worker(volumes, "next boot")) == ["data", "wal"]


@pytest.mark.parametrize(
    ("warnings", "boot_id", "has_failed"),
    [(3, "boot", False), (4, "boot", True), (0, "boot", False), (4, "next boot", False)],
)
def test_only_new_warnings_of_the_same_ext4_mount_are_a_failure(volumes, ext4, warnings, boot_id, has_failed):
    ext4[0] = 3
    assert suspects(next_worker(volumes)) == []
    ext4[0] = warnings
    assert suspects(next_worker(volumes, boot_id)) == ["data", "wal"] * has_failed


def test_a_warning_that_the_held_descriptor_does_not_confirm_is_harmless(volumes, ext4):
    ext4[0] = 0
    worker = next_worker(volumes)
    ext4[0] = 1
    assert suspects(worker) == []
    assert suspects(next_worker(volumes)) == []


def test_a_warning_counts_if_the_disk_cannot_be_synced(volumes, ext4, monkeypatch):
    def refuse(descriptor):
        raise system.SyncFailed(errno.EROFS, os.strerror(errno.EROFS))

    ext4[0] = 0
    worker = next_worker(volumes)
    monkeypatch.setattr(system, "sync_file_system", refuse)
    ext4[0] = 1
    assert suspects(worker) == ["data", "wal"]


def test_warnings_of_unknown_age_forbid_a_last_sync_until_the_next_sync_cycle(volumes, ext4):
    ext4[0] = 3
    errors = next_worker(volumes).write_errors
    errors.note_copied("wal")
    assert [errors.may_return_zeros(volume) for volume in volumes.all()] == [True, False]


def test_a_leader_that_has_not_told_the_receivers_gets_no_transfer(volumes, ext4):
    errors, data = volumes.write_errors, volumes.get("data")
    errors.require_known(data, WriteFailure())
    errors.note_failed_sync()
    with pytest.raises(FailedPrecondition, match="its copies are left as they are"):
        errors.require_known(data, WriteFailure())
    errors.require_known(data, errors.failure_of(data))


async def test_the_mark_stays_with_the_data_that_a_restore_replaces(volumes, ext4):
    volumes.write_errors.note_failed_sync()
    volumes.write_errors.check()
    volumes.create_files(Volume("restored", CREATED))
    await swap(Copies(volumes), [VolumeSwap(name="data", restored="restored", kept="former")])
    assert suspects(volumes) == ["former", "wal"]
