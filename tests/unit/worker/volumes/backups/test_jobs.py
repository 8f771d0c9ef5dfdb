"""A worker's backups and restores, with real directories and the simulations' restic."""

import os
import stat
from contextlib import nullcontext
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace

import pytest

from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError
from flota.manager.clocks.clock import SystemClock
from flota.rpc.errors import AlreadyExists, FailedPrecondition
from flota.v1 import types_pb2
from flota.v1.backups_pb2 import ForgetSnapshotsRequest, SaveVolumeRequest
from flota.v1.objects_pb2 import VolumeRestore
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.runtime.execution import processes
from flota.worker.runtime.execution.processes import Completed
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import driver_mounts, failure_marks, histories
from flota.worker.volumes.backups import external, restored
from flota.worker.volumes.store import Volume
from tests.simulation.volumes.restic import Restic
from tests.unit.worker.volumes.backups.worker import CREATED, Worker, repository
from tests.unit.worker.volumes.transfer.trees import write_at


def request(name="data", task_id="task", **plan):
    return SaveVolumeRequest(
        repository=repository(name),
        plan=plan,
        task_id=task_id,
        cluster_id="swarm",
        scheduled_by="db",
        users={"services": ["db"]},
    )


@pytest.fixture
async def worker(tmp_path, monkeypatch, synced):
    async def succeed(*arguments, **options):
        return Completed(0, "")

    restic, worker = Restic(SimpleNamespace(rng=Random(0), clock=SystemClock())), Worker(tmp_path)
    monkeypatch.setattr(program, "run", restic.run)
    monkeypatch.setattr(processes, "run", succeed)
    monkeypatch.setattr(driver_mounts, "mount", succeed)
    monkeypatch.setattr(mounts, "unmount", lambda path: None)
    await worker.calls.clean_up()
    with restic.without_delays():
        yield worker
    assert not list(tmp_path.rglob(".backup-*"))


async def test_a_set_is_saved_under_one_freeze_between_its_commands(worker):
    first = request(before="lock", after="unlock")
    first.others.append(request("logs", before="lock", after="unlock", pause={"seconds": 9}))
    made = await worker.calls.SaveVolume(first, None)
    data, logs = made.snapshot, made.others["logs"].snapshot
    assert worker.steps == ["lock", ("data", "logs", 9), "unlock"]
    assert (data.other_volumes, logs.other_volumes, data.set_id == logs.set_id != "") == (["logs"], ["data"], True)
    assert (data.size_bytes, data.generation, data.branch_count) == (4, 2, 1)
    assert (data.origin, data.users) == (CREATED, first.users)
    assert data.HasField("time")
    worker.volumes.changed = worker.steps.clear
    await worker.restore(logs, "new", of="logs")
    assert (worker.rows("new").read_text(), worker.volumes.get("new").labels, worker.steps) == (
        "logs",
        {"stack": "shop"},
        [],
    )
    assert not (await worker.calls.SaveVolume(request("new"), None)).snapshot.former_origins


@pytest.mark.parametrize(
    ("asked", "steps", "remark"),
    [
        (request(task_id=""), [("data", 5)], ""),
        (request(live=True), [], ""),
        (request(task_id="", live=True, before="lock"), [], "no task ran"),
        (request(task_id="", live=True, after="unlock"), [], "no task ran"),
        (request(live=True, after="false"), ["false"], "the backup is complete"),
    ],
)
async def test_a_backup_is_written_once_and_remarks_on_its_commands(worker, asked, steps, remark):
    made = await worker.calls.SaveVolume(asked, None)
    assert (worker.steps, (made.error + made.warning).partition(",")[0]) == (steps, remark)
    assert (await worker.listed(), made.snapshot.set_id) == ([made.snapshot.id], "")


async def test_no_backup_follows_a_failed_command(worker):
    with pytest.raises(FailedPrecondition, match="before the backup ended with status 1: last"):
        await worker.calls.SaveVolume(request(before="false", after="unlock"), None)
    assert (worker.steps, await worker.listed()) == (["false", "unlock"], [])


async def test_retention_continues_after_a_restore_and_keeps_what_the_volume_lacks(worker):
    async def back_up():
        return (await worker.calls.SaveVolume(request(keep_last=1), None)).snapshot

    first, data = await back_up(), worker.volumes.mountpoint("data")
    await worker.volumes.remove("data")
    await worker.restore(first, "data")
    await back_up()
    earlier, later = os.getxattr(data, histories.attribute()), await back_up()
    os.setxattr(data, histories.attribute(), earlier)
    newest = await back_up()
    assert await worker.listed() == [later.id, newest.id]
    await worker.calls.ForgetSnapshots(ForgetSnapshotsRequest(repository=repository(), ids=[later.id]), None)
    assert await worker.listed() == [newest.id]
    await worker.volumes.accept("data", Driver(), {})
    assert not (await back_up()).former_origins


@pytest.mark.parametrize(("rows", "is_lost"), [("", True), ("a", False)])
async def test_retention_keeps_the_backups_from_before_a_volume_has_shrunk(worker, rows, is_lost):
    asked = request(keep_last=1)
    good = (await worker.calls.SaveVolume(asked, None)).snapshot
    asked.size_baseline.CopyFrom(good)
    for _ in range(2):
        worker.rows().write_text(rows)
        newest = (await worker.calls.SaveVolume(asked, None)).snapshot
        assert await worker.listed() == [good.id] * is_lost + [newest.id]
    asked.size_baseline.CopyFrom(newest)
    worker.rows().write_text(rows)
    accepted = (await worker.calls.SaveVolume(asked, None)).snapshot
    assert await worker.listed() == [accepted.id]


async def test_retention_keeps_the_backups_from_before_a_failed_write_until_the_data_is_accepted(worker):
    async def back_up(count):
        return (await worker.calls.SaveVolume(request(keep_last=count), None)).snapshot.id

    earlier = [await back_up(2), await back_up(2)]
    failure = types_pb2.WriteFailure(seen_at=datetime.now(UTC))
    failure_marks.write(worker.volumes.directory / "data", failure_marks.Mark(failure))
    await back_up(1)
    newest = await back_up(1)
    assert await worker.listed() == [*earlier, newest]
    worker.volumes.write_errors.settle(worker.volumes.get("data"))
    accepted = await back_up(1)
    assert await worker.listed() == [accepted]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"type": "cifs", "o": "ro,password=x"}, ({"type": "cifs", "o": "ro"}, "share")),
        ({"type": "tmpfs"}, ({}, CREATED)),
    ],
)
async def test_a_backup_has_the_options_for_a_restore_but_no_password(worker, options, expected):
    worker.volumes.write(Volume("data", CREATED, options=options))
    made = (await worker.calls.SaveVolume(request(), None)).snapshot
    assert (dict(made.options), made.origin, made.branch_count) == (*expected, 0)


async def test_a_volume_with_driver_options_is_restored_into_its_storage(worker, tmp_path, monkeypatch):
    def unmount(root):
        root.rename(tmp_path / "share")
        root.mkdir()

    made = (await worker.calls.SaveVolume(request(), None)).snapshot
    made.options["device"] = ":/export"
    monkeypatch.setattr(mounts, "unmount", unmount)
    for name, error in (("data", "exists on w1"), ("a/b", "invalid volume name")):
        with pytest.raises((AlreadyExists, FailedPrecondition), match=error):
            await worker.restore(made, name)
    await worker.restore(made, "new")
    assert (os.listdir(tmp_path / "share"), os.listdir(worker.volumes.mountpoint("new"))) == (["rows"], [])


@pytest.mark.parametrize(
    ("before", "error", "after"),
    [
        (["lost+found", ".flota-restore.part/half"], None, ["lost+found", "rows"]),
        ([".flota-restore/rest", "moved"], None, ["moved", "rest"]),
        (["own"], AlreadyExists, ["own"]),
        ([".flota-restore/own", "own"], FailedPrecondition, [".flota-restore", "own"]),
    ],
)
async def test_a_restore_into_storage_is_resumed_and_replaces_no_file(
    tmp_path, monkeypatch, synced, before, error, after
):
    async def mount(name, options, root):
        for path in before:
            (root / path).mkdir(parents=True)

    async def download(work):
        for name in ("rows", "lost+found"):
            (work / "_data" / name).mkdir(parents=True)
        (work / "_data").chmod(0o710)
        return work / "_data"

    monkeypatch.setattr(driver_mounts, "mount", mount)
    with pytest.raises(error) if error else nullcontext():
        await external.fill("data", {}, root := tmp_path / "mounts/root", download)
    assert (sorted(os.listdir(root)), synced) == (after, [] if error else ["root"])
    assert (stat.S_IMODE(root.stat().st_mode) == 0o710) == ("rows" in after)


@pytest.mark.parametrize("dig_holes", [False, True])
async def test_holes_are_dug_in_large_files_which_keep_their_times_and_a_failed_sync_is_an_error(
    tmp_path, monkeypatch, dig_holes
):
    async def run(command, limit):
        dug.extend(command[4:])
        for path in command[4:]:
            os.utime(path)
        return Completed(int(command[0] == "sync"), "I/O error")

    dug, large = [], tmp_path / "_data/large"
    large.parent.mkdir()
    write_at(large, (1 << 20) - 1, b"x")
    write_at(large.with_name("small"), 0, b"x")
    os.utime(large, (1, 1))
    monkeypatch.setattr(processes, "run", run)
    with pytest.raises(ResticError, match="I/O error"):
        await restored.finish(tmp_path, dig_holes)
    assert (dug, large.stat().st_mtime) == ([str(large)] * dig_holes, 1)


async def test_swapped_data_is_usable_and_continues_the_history(worker, tmp_path):
    async def swap(source, kept, undo=False):
        await worker.calls.SwapVolumes(
            VolumeRestore(swaps=[{"name": "data", "restored": source, "kept": kept, "undo": undo}]), None
        )

    volumes = worker.volumes
    await worker.calls.SaveVolume(request(live=True), None)
    history = histories.read(volumes.mountpoint("data"))
    volumes.create_files(Volume("copy", CREATED, copy_of="home"))
    volumes.create_files(Volume("share", CREATED, options={"type": "nfs"}))
    for source, error in (
        ("none", "is missing"),
        ("copy", "is missing"),
        ("share", "driver options"),
        ("a/b", "invalid"),
    ):
        with pytest.raises(FailedPrecondition, match=error):
            await swap(source, "kept")
    (filling := volumes.directory / "data/filling").touch()
    await swap("logs", "kept")
    await volumes.check_storage(Mount(source="data"))
    assert (worker.rows().read_text(), histories.read(volumes.mountpoint("data")), filling.exists()) == (
        "logs",
        history,
        False,
    )
    (volumes.directory / "kept/users").mkdir()
    await swap("kept", "undone", undo=True)
    assert worker.rows().read_text() == "data"


async def test_an_empty_share_does_not_count_as_the_volumes_data(worker):
    with pytest.raises(FailedPrecondition, match=":/export has no files"):
        await worker.calls.RequireFiles(types_pb2.Volume(name="share", options={"device": ":/export"}), None)
