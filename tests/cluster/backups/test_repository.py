"""Retention and verification with real restic, on a directory and without daemons."""

import json
import os
import shutil
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from flota.integrations.restic import repository as module
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.upkeep import Spared, tend
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupSnapshot, SaveVolumeRequest
from flota.v1.specs_pb2 import BackupPlan
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.needs("restic")


@pytest.fixture
async def repository(tmp_path: Path) -> Repository:
    for name in ("target", "data"):
        (tmp_path / name).mkdir()
    (tmp_path / "data/file").write_text("content")
    repository = Repository(BackupRepository(url=str(tmp_path / "target"), volume="db", password=b"secret"))
    await prepare(repository, {})
    return repository


async def test_retention_removes_only_old_backups_of_the_same_swarm_plan_and_origin(repository, tmp_path):
    async def save(swarm="ours", plan="db", origin="first") -> BackupSnapshot:
        snapshot = BackupSnapshot(cluster_id=swarm, origin=origin)
        await repository.save(tmp_path / "data", snapshot, plan)
        return snapshot

    # Retention applies per swarm, so the other swarm needs more backups than the plan keeps.
    unrelated = [await save(plan=""), await save(origin="earlier"), *[await save(swarm="other") for _ in range(3)]]
    _oldest, *newest = [await save() for _ in range(3)]
    made = BackUpResponse(snapshot=newest[-1])
    await tend(
        repository,
        SaveVolumeRequest(plan=BackupPlan(keep_last=2), scheduled_by="db", check=True, full_check=True),
        made,
        Spared(),
    )
    assert (made.error, made.fully_checked) == ("", True)
    left = await repository.snapshots()
    assert [one.id[:8] for one in left] == [one.id[:8] for one in (*unrelated, *newest)]


async def test_retention_keeps_a_protected_backup(repository, tmp_path):
    snapshot = BackupSnapshot(cluster_id="ours")
    for _ in range(3):
        await repository.save(tmp_path / "data", snapshot, "db")
    tested, _, newest = await repository.snapshots()
    await tend(
        repository,
        SaveVolumeRequest(plan=BackupPlan(keep_last=1), scheduled_by="db"),
        BackUpResponse(snapshot=snapshot),
        Spared(protected=[tested.id]),
    )
    assert await repository.snapshots() == [tested, newest]


async def test_retention_removes_nothing_from_a_damaged_repository(repository, tmp_path):
    snapshot = BackupSnapshot(cluster_id="ours")
    for _ in range(2):
        await repository.save(tmp_path / "data", snapshot, "db")
    stored = tmp_path / "target/volumes/db"
    for index in stored.glob("index/*"):
        index.unlink()
    made = BackUpResponse(snapshot=snapshot)
    await tend(
        repository,
        SaveVolumeRequest(plan=BackupPlan(keep_last=1), scheduled_by="db", check=True, full_check=True),
        made,
        Spared(),
    )
    assert "the check of its repository failed" in made.error
    assert not made.fully_checked
    assert len(list(stored.glob("snapshots/*"))) == 2


async def test_a_backup_that_lacks_files_is_removed(repository, tmp_path, monkeypatch):
    # Without these capabilities, root cannot read the file either.
    restic = shutil.which("restic")
    wrapper = tmp_path / "bin/restic"
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\nexec setpriv --bounding-set=-dac_override,-dac_read_search {restic} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
    (tmp_path / "data/unreadable").touch(0)
    with pytest.raises(ResticError, match="some files could not be read"):
        await repository.save(tmp_path / "data", BackupSnapshot(cluster_id="ours"), "db")
    assert not list(tmp_path.glob("target/volumes/db/snapshots/*"))


async def test_restic_itself_creates_a_repository_in_a_directory(tmp_path):
    # cheap_keys.py leaves an existing directory to restic.
    (tmp_path / "swarm").mkdir()
    assert await prepare(Repository(BackupRepository(url=str(tmp_path), password=b"secret")), {})
    [key] = tmp_path.glob("swarm/keys/*")
    assert "created" in json.loads(key.read_text())


async def test_a_missing_target_directory_is_not_created(tmp_path):
    share = tmp_path / "share"
    with pytest.raises(ResticError, match="is missing or does not answer"):
        await prepare(Repository(BackupRepository(url=str(share), volume="db", password=b"secret")), {})
    assert not share.exists()


async def test_nothing_is_written_to_storage_that_is_not_mounted_or_was_swapped(repository, tmp_path):
    target, known = tmp_path / "target", {"db": await repository.id()}
    other = Repository(BackupRepository(url=str(target), volume="other", password=b"secret"))
    target.rename(tmp_path / "unmounted")
    target.mkdir()
    for one, expected in ((repository, known), (repository, {"db": ""}), (other, known)):
        with pytest.raises(ResticError, match="missing from"):
            await prepare(one, expected)
    assert not list(target.iterdir())
    swapped = {"db": await prepare(repository, {})}
    with pytest.raises(ResticError, match="has another repository"):
        await prepare(repository, known)
    assert await prepare(other, swapped)


def leave_lock(stored: Path, hostname: str) -> None:
    """Kill a restic of another host while it holds its lock."""
    script = f"busybox hostname {hostname} && exec restic --no-cache --repo {stored} backup --stdin"
    environment = {**os.environ, "RESTIC_PASSWORD": "secret"}
    with subprocess.Popen(["unshare", "--uts", "sh", "-c", script], stdin=subprocess.PIPE, env=environment) as restic:
        wait_until(lambda: list(stored.glob("locks/" + "?" * 64)), "the lock")
        restic.kill()


async def test_the_lock_of_a_lost_node_is_removed_when_it_is_no_longer_renewed(repository, tmp_path, monkeypatch):
    stored = tmp_path / "target/volumes/db"
    for host in ("lost", "lost-later"):
        leave_lock(stored, host)
        await prepare(repository, {}, [host])
        with monkeypatch.context() as later:
            later.setattr(module, "_LOCK_TIMEOUT", timedelta(0))
            await prepare(repository, {}, ["another"])
            assert list(stored.glob("locks/*"))
            await prepare(repository, {}, [host])
        assert not list(stored.glob("locks/*"))


async def test_the_lock_of_a_node_that_has_returned_or_was_removed_is_removed_too(repository, tmp_path, monkeypatch):
    stored, snapshot = tmp_path / "target/volumes/db", BackupSnapshot(cluster_id="ours", node="former")
    await repository.save(tmp_path / "data", snapshot, "db")
    leave_lock(stored, "former")
    monkeypatch.setattr(module, "_LOCK_TIMEOUT", timedelta(0))
    await repository.forget([snapshot.id])
    assert not list(stored.glob("locks/*"))


async def test_a_backup_of_the_swarm_stops_at_the_reserve_and_removes_its_data(tmp_path, monkeypatch):
    packs = "**/data/??/" + "?" * 64
    repository = Repository(BackupRepository(url=str(tmp_path), password=b"secret"))
    await prepare(repository, {})
    # The disk has space for one pack file. The stream never ends, so only the reserve can stop the backup.
    monkeypatch.setattr(module, "beyond_reserve", lambda place: (0 if any(tmp_path.glob(packs)) else 1 << 20, 1000))
    with open("/dev/urandom", "rb") as endless, pytest.raises(ResticError, match="reserved for tasks"):  # noqa: ASYNC230
        await repository.save(endless.fileno(), BackupSnapshot(cluster_id="ours"), "")
    assert not list(tmp_path.glob(packs))
