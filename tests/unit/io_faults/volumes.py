"""The operations on volumes. The code of the helper programs runs in this process."""

import os
import shutil
from contextlib import chdir, closing, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from flota.integrations.restic import program
from flota.manager.clocks.clock import SystemClock
from flota.rpc.errors import FlotaError
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.backups_pb2 import BackupRepository, RestoreSnapshotRequest, SaveVolumeRequest
from flota.v1.objects_pb2 import VolumeRestore, VolumeSwap
from flota.v1.volume_transfers_pb2 import AdoptCopyRequest, RetireVolumeRequest
from flota.worker.runtime.execution import processes
from flota.worker.volumes import copy_up
from flota.worker.volumes.backups.calls import BackupServicer
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer import frames, helper, journal, receiver, references, tree
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK, CHUNK, Index
from flota.worker.volumes.transfer.mirror import Mirror
from tests.simulation.volumes.restic import Restic
from tests.unit.worker.volumes.transfer.trees import account, interrupted, write_at

CREATED = "2026-01-01T00:00:00+00:00"
EPOCH, EARLIER, LATER, LAST_PASS = 2, 5, 6, MOVE_SERIALS + 9
ERRORS = (FlotaError, *helper.FAILURES)
REPOSITORY = BackupRepository(url="/nas", volume="data", password=b"x")


def write_rows(root, version):
    (root / "rows").write_bytes(Random(0).randbytes(BLOCK) + Random(version).randbytes(BLOCK + 7))
    (root / f"log-{version}").write_text(f"version {version}")


def write_tree(root, version):
    """Write a tree whose later version has changed, new and removed entries of each kind."""
    write_rows(root, version)
    os.setxattr(root / "rows", "user.version", str(version).encode())
    (root / "inner").mkdir()
    write_at(root / "inner/sparse", CHUNK, str(version).encode() * 9)
    if version == LATER:
        (root / "inner/link").hardlink_to(root / "rows")
        (root / "symlink").symlink_to("rows")


def node(place, name, **fields):
    copies = Copies(Volumes(place / "volumes"))
    copies.volumes.create_files(Volume(name, CREATED, **fields))
    return copies


def snapshot(source, target):
    with closing(Mirror(source, target)) as mirror:
        mirror.run(settle=True)
        mirror.finish()


class Pair:
    """A volume's home, and a node with an earlier copy."""

    def __init__(self, place):
        self.home = node(place / "home", "data", epoch=EPOCH)
        self.other = node(place / "other", "data.copy", copy_of="home", epoch=EPOCH, serial=EARLIER)
        self.source, self.copy = self.home.volumes.mountpoint("data"), self.other.volumes.directory / "data.copy"
        write_tree(self.source, LATER)
        write_tree(self.copy / "_data", EARLIER)
        self.earlier, self.later = account(self.copy / "_data"), account(self.source)

    def send(self, source, *serials, whole, held=False, cut_after=None):
        passes = receiver.Passes(self.copy, EPOCH, whole, held, recorded=True)
        index = Index(passes.applier.index.seed)
        for path, entry in passes.applier.index.entries.items():
            index.put(path, entry._replace(stamp=0))

        def changes(serial):
            sent = references.with_references(differ.changes(settle=not serial), received, index.seed)
            yield from passes.received.restore(sent if cut_after is None else interrupted(sent, cut_after))
            yield Change(frames.END, "", serial, index.digest.to_bytes(16))

        differ = Differ(source, index)
        received = {block for frame in passes.received.offer() for block in references.hashes_in(frame)}
        with closing(passes.applier):
            for serial in serials:
                passes.store(Change(frames.BEGIN, "", EPOCH), changes(serial))

    async def adopt(self, serial, new_epoch=0):
        request = AdoptCopyRequest(name="data", home_id="home", epoch=EPOCH, serial=serial, new_epoch=new_epoch)
        await self.other.adopt(request)

    async def promoted(self, serial, disk):
        await self.adopt(serial, EPOCH + 1)
        return self.adopted(disk)

    def adopted(self, disk):
        disk.drop_caches()
        data = self.other.volumes.mountpoint("data")
        assert (data / "inner/sparse").stat().st_blocks * 512 < CHUNK
        return account(data)


async def sync_cycle(place, disk):
    pair = Pair(place)
    with disk.failing(*ERRORS):
        snapshot(pair.source, place / "snapshot")
        pair.send(place / "snapshot", LATER, whole=True)
    # A cycle that has failed after its journal was complete is applied by the promotion.
    allowed = [pair.earlier, pair.later] if disk.error else [pair.later]
    assert await pair.promoted(EARLIER if disk.error else LATER, disk) in allowed


async def last_sync(place, disk):
    pair = Pair(place)
    # The last sync resumes two interrupted passes, of which the first has got further.
    for blocks in (3, 1):
        with suppress(EOFError):
            pair.send(pair.source, LATER, whole=True, held=True, cut_after=blocks)
    with disk.failing(*ERRORS):
        pair.send(pair.source, LATER, whole=True, held=True)
    expected = pair.earlier if disk.error else pair.later
    assert await pair.promoted(EARLIER if disk.error else LATER, disk) == expected


async def promotion(place, disk):
    pair = Pair(place)
    pair.send(pair.source, LATER, whole=True, held=True)
    with disk.failing(*ERRORS):
        await pair.adopt(LATER, EPOCH + 1)
    if disk.error:
        await pair.adopt(LATER, EPOCH + 1)
    assert pair.adopted(disk) == pair.later


async def move(place, disk):
    async def run():
        if not is_sent:
            await pair.home.mark_as_sent("data", EPOCH)
            pair.send(pair.source, 0, LAST_PASS, whole=False)
            is_sent.append(True)
        await pair.adopt(LAST_PASS)
        await pair.home.retire(RetireVolumeRequest(name="data", home_id="home", epoch=EPOCH, serial=LAST_PASS))

    pair, is_sent = Pair(place), []
    with disk.failing(*ERRORS):
        await run()
    if disk.error:
        assert is_sent or account(pair.source) == pair.later
        assert account(pair.copy / "_data") == pair.earlier
        assert journal.state(pair.copy) == (EPOCH, EARLIER)
        await run()
    assert pair.adopted(disk) == pair.later
    assert [account(data) for data in pair.home.volumes.directory.glob("*/_data")] == [pair.later]


def files(root):
    return {path.name: path.read_bytes() for path in root.iterdir()}


class Backups:
    """A worker with one backup of its volume, which has changed since. restic is that of the simulations."""

    def __init__(self, place, patch):
        self.volumes = node(place, "data").volumes
        self.data = self.volumes.mountpoint("data")
        self.calls = BackupServicer(place, "w1", self, self._take_state)
        self.restic = Restic(SimpleNamespace(rng=Random(0), clock=SystemClock()))
        patch.setattr(program, "run", self._run_restic)
        patch.setattr(processes, "run", self._sync)

    async def prepare(self):
        await self.calls.clean_up()
        write_rows(self.data, EARLIER)
        self.earlier, self.first = files(self.data), await self.save()
        write_rows(self.data, LATER)
        self.later = files(self.data)

    async def save(self):
        request = SaveVolumeRequest(repository=REPOSITORY, cluster_id="swarm", scheduled_by="db")
        return (await self.calls.SaveVolume(request, None)).snapshot

    async def _take_state(self, into, pause):
        snapshot(self.data, into["data"])

    async def _run_restic(self, *arguments, **options):
        with self.restic.without_delays():
            return await self.restic.run(*arguments, **options)

    async def _sync(self, command, **options):
        """Succeed as sync(1) does when another process has already seen the disk's error."""
        assert command[0] == "sync"
        return processes.Completed(0, "")


async def backup(place, disk):
    with pytest.MonkeyPatch.context() as patch:
        worker = Backups(place, patch)
        await worker.prepare()
        with disk.failing(*ERRORS):
            await worker.save()
    stored = [saved.files for saved in worker.restic.kept["data"]]
    assert stored == [worker.earlier, worker.later] or (disk.error and stored == [worker.earlier])


async def restore(place, disk):
    async def run():
        if not has_swap_begun:
            request = RestoreSnapshotRequest(repository=REPOSITORY, snapshot=worker.first, name="restored")
            await worker.calls.RestoreSnapshot(request, None)
            has_swap_begun.append(True)
        swap = VolumeSwap(name="data", restored="restored", kept="kept")
        await worker.calls.SwapVolumes(VolumeRestore(swaps=[swap]), None)

    has_swap_begun = []
    with pytest.MonkeyPatch.context() as patch:
        worker = Backups(place, patch)
        await worker.prepare()
        with disk.failing(*ERRORS):
            await run()
        if disk.error:
            assert has_swap_begun or files(worker.data) == worker.later
            # The error may have come after the restored volume was complete.
            if worker.volumes.get("restored"):
                has_swap_begun.append(True)
            await run()
    disk.drop_caches()
    assert (files(worker.data), files(worker.volumes.mountpoint("kept"))) == (worker.earlier, worker.later)


async def filling(place, disk):
    def run():
        copy_up.fill(content, "token")

    image, data = place / "image", place / "_data"
    for directory in (image, data):
        directory.mkdir()
    write_tree(image, LATER)
    with tree.opened(image) as content, tree.opened(Path("/")) as root, chdir(data):
        os.chroot(".")
        try:
            with disk.failing(OSError):
                run()
            if disk.error:
                run()
        finally:
            os.fchdir(root)
            os.chroot(".")
    if disk.failed_call == "utime(/)":
        # The fill was complete, except for the time of the volume's root.
        shutil.copystat(image, data)
    assert account(data) == account(image)
