"""Backups from a kept snapshot, with the real helper and the real restic."""

import asyncio
import mmap
import os
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.base.background import cancel
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.repository import Repository
from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes.free_space import Size
from flota.v1.backups_pb2 import BackupRepository, SaveVolumeRequest
from flota.worker.disk.guard import DiskGuard, Space
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import idle_snapshots, space
from flota.worker.volumes.backups import kept_snapshots
from flota.worker.volumes.backups.calls import BackupServicer
from flota.worker.volumes.copies import snapshot_program
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import differ, frames, helper, mirror, system
from flota.worker.volumes.transfer.calls import TransferCalls
from flota.worker.volumes.transfer.mirror import INDEX
from tests.released.disks import HERE
from tests.unit.worker.volumes.backups.files import CHEAP_KEYS, contents, write
from tests.unit.worker.volumes.backups.worker import CREATED

SMALL = Size(100, 10)


@pytest.fixture
def volumes(tmp_path, monkeypatch):
    monkeypatch.setattr(kept_snapshots, "_MIN_FILES", 3)
    monkeypatch.setattr(kept_snapshots, "_POLL_INTERVAL", 0)
    monkeypatch.setattr(kept_snapshots, "_CTIME_STEP", 0)
    volumes = Volumes(tmp_path / "volumes")
    volumes.create_files(Volume("data", CREATED))
    return volumes


class Node:
    """A worker whose volume has no writer to freeze."""

    def __init__(self, state, volumes):
        self.state, self.data = state, volumes.mountpoint("data")
        self.calls = BackupServicer(state, "w1", SimpleNamespace(volumes=volumes), self._take_state)

    async def _take_state(self, into, pause):
        orders = [{"volumes": [(self.data, into["data"])]}, {"budget": 1000}, {"containers": []}]
        with pytest.raises(StopIteration):
            snapshot_program.main(iter(orders).__next__)

    def access(self, target):
        (self.state / target).mkdir(exist_ok=True)
        return BackupRepository(url=f"{self.state}/{target}", volume="data", password=b"correct horse")

    async def back_up(self, target="nas", **fields):
        """Back up the volume, and check that a restore has its files."""
        made = await self.calls.SaveVolume(SaveVolumeRequest(repository=self.access(target), **fields), None)
        restored = self.state / made.snapshot.id
        await Repository(self.access(target)).restore(made.snapshot.id, restored, sparse=False)
        assert contents(restored / "_data") == contents(self.data)

    def kept(self):
        return list(self.state.glob("volumes/.backup-*"))

    def stored(self):
        return sum(pack.stat().st_size for pack in self.state.glob("nas/volumes/data/data/*/*"))


@pytest.fixture
async def node(tmp_path, volumes, monkeypatch):
    monkeypatch.setenv("PATH", f"{CHEAP_KEYS}:{os.environ['PATH']}")
    monkeypatch.setattr(helper, "say", lambda **_: None)
    # Trust the ctimes of the test's new files, and sync only its own.
    monkeypatch.setattr(differ, "_MARGIN_NS", 0)
    monkeypatch.setattr(system, "sync_file_system", lambda _: sync_files(node.data))
    node = Node(tmp_path, volumes)
    write(node.data, **dict.fromkeys(["rewritten", "recreated", "mapped", "linked", "removed", "idle/file"], "old"))
    await node.calls.clean_up()
    return node


def sync_files(directory):
    for path in filter(Path.is_file, directory.iterdir()):
        with path.open("rb") as file:
            os.fsync(file)


def write_keeping_mtime(path, text, is_new=False):
    before = path.stat()
    if is_new:
        path.unlink()
    path.write_text(text)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.needs("restic")
async def test_unchanged_files_are_not_stored_again_unless_the_backup_checks(node):
    write(node.data, **{f"many/{number}": "" for number in range(300)})
    await node.back_up()
    first, kept = node.stored(), node.kept()
    await node.back_up()
    assert (node.stored() - first < first / 3, node.kept()) == (True, kept)
    await node.back_up(check=True)
    assert len({*node.kept(), *kept}) == len(node.kept()) + 1 == 2


@pytest.mark.needs("restic")
async def test_a_change_that_keeps_size_and_mtime_reaches_each_target(node):
    (node.data / "idle/link").hardlink_to(node.data / "linked")
    with (node.data / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as page:
        page[:] = b"one"
        await node.back_up()
        await node.back_up("other")
        kept = node.kept()
        page[:] = b"two"
        write_keeping_mtime(node.data / "rewritten", "new")
        write_keeping_mtime(node.data / "recreated", "new", is_new=True)
        write_keeping_mtime(node.data / "linked", "new")
        (node.data / "removed").unlink()
        await node.back_up()
        await node.back_up("other")
    assert node.kept() == kept

    # A restore in place brings other files with the same sizes and mtimes.
    former = node.data.rename(node.state / "former")
    shutil.copytree(former, node.data)
    write_keeping_mtime(node.data / "idle/file", "new")
    await node.back_up()


@pytest.mark.needs("restic")
@pytest.mark.parametrize("has_reflinks", [True, False])
async def test_a_snapshot_that_shares_the_volumes_blocks_is_not_kept(node, monkeypatch, has_reflinks):
    monkeypatch.setattr(mirror, "has_reflinks", lambda _: has_reflinks)
    await node.back_up()
    assert bool(node.kept()) != has_reflinks


@pytest.mark.needs("restic")
async def test_a_failed_backup_leaves_no_snapshot_and_the_next_has_its_changes(node, monkeypatch):
    async def fail(*_, **__):
        raise ResticError("the target is full")

    await node.back_up()
    write_keeping_mtime(node.data / "rewritten", "new")
    with monkeypatch.context() as failing:
        failing.setattr(Repository, "save", fail)
        with pytest.raises(FailedPrecondition, match="is full"):
            await node.back_up()
    assert not node.kept()
    await node.back_up()


@pytest.mark.needs("restic")
async def test_a_backup_succeeds_if_the_target_has_lost_the_data_of_the_previous_one(node):
    await node.back_up()
    for path in (*node.state.glob("nas/volumes/data/index/*"), *node.state.glob("nas/volumes/data/data/*/*")):
        path.unlink()
    await node.back_up()
    assert len(await Repository(node.access("nas")).snapshots()) == 2


@pytest.mark.needs("restic")
async def test_a_backup_succeeds_if_the_disk_has_no_room_for_the_index(node, monkeypatch):
    def take_to_a_full_disk(mirror, snapshot):
        (index := snapshot.with_name(INDEX)).unlink()
        index.symlink_to("/dev/full")
        save(mirror, snapshot)

    await node.back_up()
    write_keeping_mtime(node.data / "rewritten", "new")
    save = snapshot_program._save_index
    monkeypatch.setattr(snapshot_program, "_save_index", take_to_a_full_disk)
    await node.back_up()
    assert not node.kept()


@pytest.mark.needs("restic", "root")
async def test_backups_continue_the_history_of_0_10_0(node):
    unpack = ["tar", "-C", node.state, "--xattrs", "--xattrs-include=*", "-xJf", HERE / "0.10.0/nas.tar.xz"]
    await asyncio.to_thread(subprocess.run, unpack, check=True)
    plan = {"cluster_id": "c", "scheduled_by": "db", "plan": {"keep_last": 3}}
    for rows in ("three", "four"):
        write(node.data, rows=rows)
        await node.back_up(**plan)
    repository, found = Repository(node.access("nas")), []
    for snapshot in await repository.snapshots():
        await repository.restore(snapshot.id, node.state / "listed" / snapshot.id, sparse=False)
        found.append((node.state / "listed" / snapshot.id / "_data/rows").read_text())
    assert found == ["two", "three", "four"]


@pytest.fixture
def kept(volumes):
    return kept_snapshots.KeptSnapshots(volumes, lambda: volumes.directory / f".backup-{os.urandom(4).hex()}")


async def use(kept, size=SMALL):
    async with kept.place("data", CREATED, size, afresh=False) as place:
        if place:
            (place / INDEX).write_text("index")
    return place


@pytest.mark.parametrize("why", ["few files", "large", "many files", "options", "mount", "not local"])
async def test_no_snapshot_is_kept(kept, volumes, monkeypatch, why):
    monkeypatch.setattr(space, "room", lambda _: Size(1000, 100))
    earlier = await use(kept)
    assert await use(kept) == earlier is not None
    if why == "options":
        volumes.write(Volume("data", CREATED, options={"type": "nfs"}))
    monkeypatch.setattr(mounts, "below", lambda data: [data / "share"] * (why == "mount"))
    monkeypatch.setattr(system, "is_local", lambda _: why != "not local")
    size = {"few files": Size(100, 2), "large": Size(101, 10), "many files": Size(100, 11)}.get(why, SMALL)
    assert (await use(kept, size), earlier.exists()) == (None, False)


async def test_two_backups_at_once_share_no_snapshot_and_leave_one(kept):
    earlier = await use(kept)
    async with kept.place("data", CREATED, SMALL, afresh=False) as first:
        second = await use(kept)
    assert (first, first.exists(), second.exists()) == (earlier, False, True)


async def test_a_snapshot_is_not_updated_within_the_second_of_its_last_backup(kept, monkeypatch):
    monkeypatch.setattr(kept_snapshots, "_CTIME_STEP", 1000)
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    await use(kept)
    sleep.assert_not_awaited()
    await use(kept)
    assert 0 < sleep.await_args.args[0] < 1000


@pytest.mark.parametrize("why", ["removed", "replaced", "full", "old", "claimed"])
async def test_a_kept_snapshot_is_deleted(kept, volumes, monkeypatch, why):
    def delete(place):
        loop.call_soon_threadsafe(deleted.put_nowait, place)

    loop, deleted = asyncio.get_running_loop(), asyncio.Queue()
    monkeypatch.setattr(kept_snapshots, "_LIFETIME", -1 if why == "old" else 1000)
    place = await use(kept)
    if why == "removed":
        await volumes.remove("data")
    elif why == "replaced":
        volumes.write(Volume("data", "2026-02-02T00:00:00+00:00"))
    elif why == "full":
        monkeypatch.setattr(space, "room", lambda _: Size(999, 1000))
    elif why == "claimed":
        idle_snapshots.claim(place)
    monkeypatch.setattr(mounts, "delete", delete)
    running = asyncio.create_task(kept.run())
    assert await deleted.get() == place
    await cancel(running)


async def work(how, directory):
    if how == "require":
        space.require(directory, "the work", 1)
    elif how == "meter":
        space.Meter(directory, "the work").charge(frames.Change(frames.DATA, "", 0, b"x"))
    else:
        async with space.watching(directory, "the work", interval=0):
            await asyncio.Event().wait()


@pytest.mark.parametrize("how", ["require", "meter"])
async def test_a_kept_snapshot_gives_way_only_to_work_that_needs_its_space(kept, volumes, monkeypatch, how):
    place, directory = await use(kept), volumes.directory / ".shadows/token/other"
    await work(how, directory)
    assert place.exists()
    monkeypatch.setattr(space, "room", lambda _: Size(0, 0) if place.exists() else Size(10_000, 100))
    await work(how, directory)
    assert await use(kept) not in (None, place)


@pytest.mark.parametrize("how", ["require", "meter", "watching"])
async def test_a_snapshot_does_not_give_way_during_its_backup(kept, volumes, monkeypatch, how):
    place = await use(kept)
    async with kept.place("data", CREATED, SMALL, afresh=False):
        monkeypatch.setattr(space, "room", lambda _: Size(0, 0))
        with pytest.raises(space.NoSpace):
            await work(how, volumes.directory)
        assert place.exists()
    with pytest.raises(space.NoSpace):
        await work(how, volumes.directory)
    assert not place.exists()


async def test_a_snapshot_that_is_being_deleted_is_not_used(kept):
    place = await use(kept)
    assert idle_snapshots.claim(place)
    assert (await use(kept) in (None, place), place.exists()) == (False, False)


async def test_a_move_counts_a_kept_snapshot_as_free(kept, volumes, monkeypatch):
    monkeypatch.setattr(space, "room", lambda _: Size(1000, 100))
    await use(kept)
    free = TransferCalls._measure(SimpleNamespace(_volumes=volumes), [], states_only=True)
    assert (free.free_bytes, free.free_files) == (1100, 110)


@pytest.mark.parametrize(("free", "stays"), [(1000, True), (49, False)])
async def test_a_kept_snapshot_gives_way_before_a_task_is_evicted(kept, tmp_path, free, stays):
    place, guard = await use(kept), DiskGuard(tmp_path, None, None, None, None, None, None)
    guard._spaces = lambda: (Space("bytes", 1000, 1000, 50), Space("files", 1000, free if place.exists() else 1000, 50))
    spaces = await guard._shrink_archive()
    assert (spaces[1].free, place.exists()) == (1000, stays)
