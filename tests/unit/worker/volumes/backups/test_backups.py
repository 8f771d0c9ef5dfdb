"""A worker's backups during a volume move or after a kill. Backups with restic are in tests/cluster/backups."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.integrations.restic.access import ResticError
from flota.rpc.errors import AlreadyExists, FailedPrecondition, NotFound
from flota.specs.volumes.free_space import Size
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot, RestoreSnapshotRequest, SaveVolumeRequest
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import Driver
from flota.worker.runtime.execution.processes import Completed
from flota.worker.volumes import space
from flota.worker.volumes.backups import disk_reserve, external, restored
from flota.worker.volumes.backups.calls import BackupServicer
from flota.worker.volumes.backups.commands import commands_around
from flota.worker.volumes.store import Volumes


def runtime_in(state: Path) -> SimpleNamespace:
    async def execute(task_id, argv, limit):
        ran.append((task_id, argv[-1]))
        return Completed(0, "")

    ran: list[tuple[str, str]] = []
    return SimpleNamespace(volumes=Volumes(state / "volumes"), execute=execute, ran=ran)


async def test_a_backup_of_a_volume_that_has_just_moved_away_fails_and_creates_no_volume(tmp_path: Path) -> None:
    runtime = runtime_in(tmp_path)
    volumes, backups = runtime.volumes, BackupServicer(tmp_path, "w1", runtime, None)
    await backups.clean_up()
    await volumes.create("data", Driver(), {})
    async with volumes.lock("data"):
        backup = asyncio.create_task(backups.SaveVolume(SaveVolumeRequest(repository={"volume": "data"}), None))
        await asyncio.sleep(0)
        (volumes.directory / "data").rename(volumes.directory / "data.copy")
    with pytest.raises(NotFound, match="no such volume on w1: data"):
        await backup
    assert volumes.get("data") is None


async def test_a_restarted_worker_runs_the_after_command_of_a_killed_backup(tmp_path: Path) -> None:
    work, plan = tmp_path / "live/volumes/.backup-1", BackupPlan(before="lock", after="unlock\nrm dump")
    work.mkdir(parents=True)
    async with commands_around(runtime_in(tmp_path), "task", plan, BackUpResponse(), work):
        shutil.copytree(tmp_path / "live", tmp_path / "killed")
    for state, owed in (("killed", [("task", plan.after)]), ("killed", []), ("live", [])):
        runtime = runtime_in(tmp_path / state)
        await BackupServicer(tmp_path / state, "w1", runtime, None).clean_up()
        assert runtime.ran == owed


async def test_a_restore_does_not_replace_a_volume_that_was_created_during_the_download(tmp_path: Path) -> None:
    runtime, downloaded = runtime_in(tmp_path), tmp_path / "downloaded"
    downloaded.mkdir()
    await runtime.volumes.create("data", Driver(), {})
    with pytest.raises(AlreadyExists, match="a restore replaces nothing"):
        await BackupServicer(tmp_path, "w1", runtime, None)._install("data", downloaded, BackupSnapshot(), True)


async def test_a_backup_that_does_not_fit_on_the_disk_is_not_restored(tmp_path: Path) -> None:
    request = RestoreSnapshotRequest(name="data", repository={"url": str(tmp_path)}, snapshot={"size_bytes": 1 << 60})
    with pytest.raises(FailedPrecondition, match="too little room"):
        await BackupServicer(tmp_path, "w1", runtime_in(tmp_path), None).RestoreSnapshot(request, None)


@pytest.mark.parametrize("restores_holes", [False, True])
async def test_holes_need_space_only_if_restic_fills_them(tmp_path: Path, restores_holes: bool) -> None:
    async def answer() -> bool:
        return restores_holes

    with (tmp_path / "map").open("wb") as file:
        file.write(b"x" * (1 << 20))
        file.truncate(1 << 40)
    (tmp_path / "link").hardlink_to(tmp_path / "map")
    size, holes, _ = restored.measure(tmp_path)
    assert size == 1 << 40
    snapshot = BackupSnapshot(size_bytes=size, hole_bytes=holes)
    needed = await restored.needed_bytes(SimpleNamespace(restores_holes=answer), snapshot)
    assert needed == pytest.approx(1 << 20 if restores_holes else size, rel=0.1)


async def test_a_snapshot_with_several_directories_does_not_become_a_volume(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    with pytest.raises(ResticError, match="exactly one directory"):
        await restored.finish(tmp_path, dig_holes=False)


@pytest.mark.parametrize("entries", [[], ["lost+found", ".flota-restore.part"], [".flota-restore", "table"]])
async def test_require_files_refuses_empty_or_partly_restored_storage(entries, tmp_path, monkeypatch):
    async def mount(name, options, root):
        for entry in entries if name == "unusable" else ["table"]:
            (root / entry).mkdir()

    monkeypatch.setattr(external.driver_mounts, "mount", mount)
    await external.require_files("data", {"device": "/srv"}, tmp_path / "mounts/a")
    with pytest.raises(FailedPrecondition, match="/srv has"):
        await external.require_files("unusable", {"device": "/srv"}, tmp_path / "mounts/b")


async def test_restic_leaves_the_reserve_of_the_volumes_disk_free(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(space, "room", lambda place: Size(1 << 30, 1000))
    assert disk_reserve.usable_cache(tmp_path) == tmp_path
    monkeypatch.setattr(space, "room", lambda place: Size(0, 1000))
    assert disk_reserve.usable_cache(tmp_path) is None
    repository = AsyncMock()
    for elsewhere in ("s3:https://example.test/bucket", "/proc"):
        async with disk_reserve.kept_free(repository, elsewhere, tmp_path):
            for _ in range(10):
                await asyncio.sleep(0)
    with pytest.raises(space.NoSpace, match="too little room for a backup"):
        async with disk_reserve.kept_free(repository, str(tmp_path), tmp_path):
            await asyncio.Event().wait()
    repository.remove_unused_data.assert_awaited_once()


async def test_a_symbolic_link_does_not_become_a_volume(tmp_path: Path) -> None:
    (tmp_path / "_data").symlink_to(tmp_path)
    with pytest.raises(ResticError, match="exactly one directory"):
        await restored.finish(tmp_path, dig_holes=False)
