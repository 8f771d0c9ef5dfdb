"""Each call to the target fails in turn, during a backup, retention and a recovery, with real restic and S3.

A seed fails every `STRIDE`th call, each in a run of its own. The first `STRIDE` seeds thus refuse every call once, and
later ones mix in other faults. The runs overlap, because restic before 0.17 repeats a refused read for a minute.
"""

import asyncio
import math
import os
import shutil
import threading
from contextvars import ContextVar
from random import Random

import pytest

from flota.admin.recovery.backup_selection import choose_sources
from flota.admin.recovery.target_contents import catalog_of, read_contents, repository
from flota.base import linux_calls
from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.snapshots import choose
from flota.integrations.restic.upkeep import Spared, tend
from flota.manager.volumes.backups.images import ImageBackups
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupSnapshot, SaveVolumeRequest
from flota.v1.recovery_pb2 import Recovery
from flota.v1.specs_pb2 import BackupPlan
from tests.cluster.backups import cheap_keys
from tests.cluster.backups.bucket import BROKEN, LOST, PASSWORD, REFUSED, proxy, s3_server
from tests.examples import slow, soak

pytestmark = pytest.mark.needs("restic", "rclone")
STRIDE = 16
KEEP_TWO = BackupPlan(keep_last=2)
_calls = ContextVar("calls")


class Calls:
    """Counts the calls to the target, and fails one. A refusal lasts until the restic command that met it has ended."""

    def __init__(self, number=0, fault=None):
        self.count, self.failed = 0, ""
        self._number, self._fault, self._refused, self._lock = number, fault, "", threading.Lock()

    def __call__(self, request):
        with self._lock:
            self.count += 1
            if self.count != self._number:
                return REFUSED if request == self._refused else None
            self.failed = request
            # restic 0.14 would try to remove its lock for two minutes.
            if self._fault is REFUSED and not (request.startswith("DELETE") and "/locks/" in request):
                self._refused = request
            return self._fault

    def recover(self):
        self._refused = ""


async def save_file(into, content, scheduled_by="", **fields):
    snapshot = BackupSnapshot(cluster_id="ours", **fields)
    with os.fdopen(linux_calls.memfd_create("content"), "w+b") as file:
        file.write(content)
        file.seek(0)
        await into.save(file.fileno(), snapshot, scheduled_by)
    return snapshot


async def save_volume(access, scratch, day):
    (data := scratch / "data").mkdir(exist_ok=True)
    (data / "rows").write_text(day)
    made, volume = BackUpResponse(snapshot={"cluster_id": "ours"}), repository(access, "db")
    await prepare(volume, {})
    await volume.save(data, made.snapshot, "db")
    return made


async def fill(stored, scratch):
    """Back up a volume and the swarm on three days. Each of the swarm's backups has an image. Returns the short ids."""
    access, ids = BackupRepository(url=str(stored), password=PASSWORD), {}
    for name in ("swarm", "images", "volumes/db"):
        cheap_keys.create(stored / name, PASSWORD)
    for day in ("mon", "tue", "wed"):
        image = await save_file(repository(access, images=True), day.encode())
        swarm = await save_file(repository(access), day.encode(), "swarm", images=[{"snapshot_id": image.id[:8]}])
        volume = (await save_volume(access, scratch, day)).snapshot
        ids[day] = {"images": image.id[:8], "swarm": swarm.id[:8], "volumes/db": volume.id[:8]}
    return ids


class Run:
    """The operations under test. Each checks what it reports, and leaves in `good` the backups that must exist."""

    def __init__(self, stored, scratch, ids):
        self.stored, self.scratch, self.ids = stored, scratch, ids
        self.good = {(name, id) for day in ids.values() for name, id in day.items()}

    def existing(self):
        files = self.stored.glob("**/snapshots/*")
        return {(str(file.parent.parent.relative_to(self.stored)), file.name[:8]) for file in files}

    async def backup(self, access):
        """Back up the volume, check its repository, and expire two backups."""
        made = await save_volume(access, self.scratch, "thu")
        expired = {("volumes/db", self.ids[day]["volumes/db"]) for day in ("mon", "tue")}
        self.good = (self.good - expired) | {("volumes/db", made.snapshot.id[:8])}
        await tend(
            repository(access, "db"),
            SaveVolumeRequest(plan=KEEP_TWO, scheduled_by="db", check=True, full_check=True),
            made,
            Spared(),
        )
        self._check_report(made, expired)

    async def retention(self, access):
        """Expire a backup of the swarm, and its image."""
        made = BackUpResponse(snapshot={"cluster_id": "ours", "id": self.ids["wed"]["swarm"]})
        swarm, image = (("swarm", self.ids["mon"]["swarm"]), ("images", self.ids["mon"]["images"]))
        await tend(repository(access), SaveVolumeRequest(plan=KEEP_TWO, scheduled_by="swarm"), made, Spared())
        await ImageBackups(None, None, None).tend(SaveVolumeRequest(repository=access, cluster_id="ours"), made)
        if swarm not in self.existing():
            self.good -= {swarm, image}
        self._check_report(made, {swarm, image})

    def _check_report(self, made, expired):
        assert not made.check_failed, made.error
        check_words(made.error)
        is_success = not (made.error or made.warning or made.listed.unreadable or made.expiry_refused)
        assert not (is_success and expired & self.existing()), "expired backups are kept without a word"
        if not is_success:
            raise ResticError(made.error)

    async def recovery(self, access):
        """Choose and read the backups, as `flota recover` does."""
        contents = await read_contents(access, ["db"])
        swarm = choose(contents.swarm, "", contents.unreadable)
        recovery = Recovery(volumes=[{"volume": {"name": "db"}, "service_ids": ["db"]}])
        choose_sources(recovery, catalog_of({"s3": contents}, "ours"), {})
        if problem := recovery.volumes[0].problem:
            raise ResticError(problem)
        await repository(access, "db").restore(recovery.volumes[0].snapshot_id, self.scratch, sparse=False)
        with os.fdopen(linux_calls.memfd_create("fetched"), "w+b") as file:
            await repository(access).fetch(swarm.id, file.fileno())
            await repository(access, images=True).fetch(swarm.images[0].snapshot_id, file.fileno())
            file.seek(0)
            assert (file.read(), (self.scratch / "data/rows").read_text()) == (b"wedwed", "wed")

    async def check_target(self):
        assert not self.good - self.existing(), "good backups are gone"
        for name in ("swarm", "images", "volumes/db"):
            command = ["restic", "--no-lock", "--no-cache", "--repo", str(self.stored / name), "check", "--read-data"]
            await program.run(command, {**os.environ, "RESTIC_PASSWORD": PASSWORD.decode()}, timeout=120)


def check_words(error):
    assert not any(part in error for part in ("message_type", ".go:", "goexit", "\n", "damaged")), error


@pytest.mark.parametrize("seed", [*slow([0]), *soak(range(1, 3 * STRIDE))])
async def test_no_good_backup_is_lost_and_no_failure_passes_for_a_success(seed, tmp_path, monkeypatch):
    # Other tests would starve a restic of low priority.
    monkeypatch.setattr(program, "_LOW_PRIORITY_FROM", math.inf)
    (template := tmp_path / "template").mkdir()
    ids, run_program = await fill(template, tmp_path), program.run

    async def run_and_recover(*arguments, **options):
        try:
            return await run_program(*arguments, **options)
        finally:
            _calls.get().recover()

    async def attempt(operation, number=0):
        name = f"{operation.__name__}-{number}"
        fault = REFUSED if seed < STRIDE else Random(f"{seed} {name}").choice([REFUSED, BROKEN, LOST])
        _calls.set(calls := Calls(number, fault))
        (scratch := tmp_path / name).mkdir()
        run = Run(shutil.copytree(template, scratch / "s3/bucket/target"), scratch, ids)
        try:
            with s3_server(scratch / "s3") as port, proxy(port, calls) as access:
                try:
                    await operation(run, access)
                except ResticError as error:
                    assert calls.failed, error  # noqa: PT017
                    check_words(str(error))
                    print(f"{name}, {calls.failed[:80]}: {error}")
            await run.check_target()
        except (AssertionError, ResticError) as error:
            error.add_note(f"in {name}, where {calls.failed or 'no call'} got {fault}")
            raise
        return calls.count

    async def each_call(operation):
        numbers = range(1 + (seed + STRIDE // 2) % STRIDE, await attempt(operation) + 1, STRIDE)
        assert numbers
        async with asyncio.TaskGroup() as group:
            for number in numbers:
                group.create_task(attempt(operation, number))

    monkeypatch.setattr(program, "run", run_and_recover)
    async with asyncio.TaskGroup() as group:
        for operation in (Run.backup, Run.retention, Run.recovery):
            group.create_task(each_call(operation))
