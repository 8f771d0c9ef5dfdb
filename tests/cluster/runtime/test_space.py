"""Snapshots, restores and copies on a small disk."""

import asyncio
import errno
import os
import subprocess
from contextlib import closing

import pytest

from flota.v1.volume_transfers_pb2 import AdoptCopyRequest
from flota.worker.volumes import space
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import frames, journal
from flota.worker.volumes.transfer.differ import Differ, scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.mirror import Mirror
from flota.worker.volumes.transfer.receiver import Passes
from tests.unit.worker.volumes.transfer.trees import account

MIB = 1 << 20


@pytest.fixture
def disk(tmp_path):
    """20 MiB and 200 inodes, of which 1 MiB and 10 inodes are the reserve."""
    (path := tmp_path / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m,nr_inodes=200", "none", path], check=True)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").mkdir()
    return tmp_path / "source"


def fill(disk):
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        (disk / "filler").write_bytes(b"x" * (21 * MIB))


def test_bytes_and_inodes_are_required_above_the_reserve(disk):
    space.require(disk / "not/yet/there", "it", 19 * MIB, 180)
    with pytest.raises(space.NoSpace, match=r"too little room for it: .* needed, .* available"):
        space.require(disk, "it", 19 * MIB + 1)
    with pytest.raises(space.NoSpace, match="195 inodes needed"):
        space.require(disk, "it", 0, 195)


@pytest.mark.parametrize(("count", "size"), [(1, 21 * MIB), (300, 0)])
def test_a_snapshot_of_a_growing_volume_stops_before_the_reserve(disk, source, count, size):
    with closing(Mirror(source, disk / "snapshot")) as mirror:
        for number in range(count):
            (source / str(number)).write_bytes(b"x" * size)
        assert mirror.needed() >= (size, count)
        with pytest.raises(space.NoSpace):
            mirror.run(settle=False)
    left = os.statvfs(disk)
    assert left.f_bavail * left.f_frsize >= MIB
    assert left.f_favail >= 10


async def test_watched_work_ends_when_another_writer_fills_the_disk(disk):
    async def work():
        async with space.watching(disk, "the restore"):
            fill(disk)
            await asyncio.Event().wait()

    with pytest.raises(space.NoSpace, match="the restore"):
        await asyncio.wait_for(work(), 60)


def test_a_held_pass_is_applied_on_a_disk_that_has_filled_since(disk, source):
    copy = disk / "data.copy"
    (copy / "_data").mkdir(parents=True)
    passes = Passes(copy, 1, whole=True, held=True, recorded=False)
    differ = Differ(source, scan(copy / "_data", passes.applier.index.seed))
    with closing(passes.applier):
        for serial in (1, 2):
            for number in range(50):
                (source / f"{serial}-{number}").write_bytes(os.urandom(50_000))
            changes = [*differ.changes(False), Change(frames.END, "", serial, differ.index.digest.to_bytes(16))]
            passes.store(Change(frames.BEGIN, "", 1), iter(changes))
    fill(disk)
    assert journal.release(copy, 2)
    journal.replay(copy)
    assert (journal.state(copy), account(copy / "_data")) == ((1, 2), account(source))


async def test_a_copy_is_promoted_on_a_disk_that_has_filled_since(disk, source):
    volumes = Volumes(disk / "volumes")
    volumes.create_files(Volume("data.copy", "2026-01-01T00:00:00+00:00", copy_of="home"))
    copy = volumes.directory / "data.copy"
    (source / "rows").write_text("precious")
    passes = Passes(copy, 1, whole=True, held=False, recorded=False)
    differ = Differ(source, scan(copy / "_data", passes.applier.index.seed))
    with closing(passes.applier):
        changes = [*differ.changes(False), Change(frames.END, "", 1, differ.index.digest.to_bytes(16))]
        passes.store(Change(frames.BEGIN, "", 1), iter(changes))
    fill(disk)
    await Copies(volumes).adopt(AdoptCopyRequest(name="data", home_id="home", epoch=1, serial=1, new_epoch=2))
    assert (volumes.get("data").epoch, (volumes.mountpoint("data") / "rows").read_text()) == (2, "precious")
