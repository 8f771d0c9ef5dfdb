"""The worker's guards in restore tests and restores in place. Containers are in tests/cluster/backups."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Task, VolumeSwap
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.restore_tests.data_use import Activity, FileCounts, Observer, count_files, has_content, judge
from flota.worker.restore_tests.isolation import isolate
from flota.worker.runtime.container import ContainerError
from flota.worker.volumes import copy_store
from flota.worker.volumes.backups.swap import swap
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volumes


def test_a_restore_tests_task_is_isolated_from_the_live_service(tmp_path, monkeypatch):
    for name in ("conf", "run", "uploads"):
        (tmp_path / name).mkdir()
    (tmp_path / "conf/file").touch()
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("run/db.sock")
    binds = ("conf,readonly", "conf/file", "uploads", "run,readonly", "run/db.sock,readonly")
    mounts = ["source=data,target=/data", "source=other,target=/other,readonly"]
    mounts += [f"type=bind,target=/{number},source={tmp_path}/{bind}" for number, bind in enumerate(binds)]
    container = {"mounts": map(parse_mount, mounts), "privileged": True, "pid": "host", "ipc": "host", "devices": [{}]}
    task = Task(spec={"container": container}, networks=[{"network_id": "host"}], endpoint={"ports": [{}]})
    isolated = isolate(task, {"data": Path("/scratch")})
    container = isolated.task.spec.container
    assert [(one.type, one.source, one.read_only) for one in container.mounts] == [
        (Mount.TYPE_VOLUME, "", False),
        (Mount.TYPE_VOLUME, "", True),
        (Mount.TYPE_BIND, f"{tmp_path}/conf", True),
        (Mount.TYPE_BIND, f"{tmp_path}/conf/file", True),
        (Mount.TYPE_TMPFS, "", False),
        (Mount.TYPE_TMPFS, "", True),
        (Mount.TYPE_BIND, os.devnull, True),
    ]
    assert (isolated.volume_data, isolated.emptied) == ({0: Path("/scratch")}, ["/other", "/2", "/3"])
    assert not any([container.privileged, container.pid, container.ipc, container.devices])
    assert not any([isolated.task.networks, isolated.task.endpoint.ports])


def reads(root):
    (root / "db/rows").read_text()
    (root / "db/lock").touch()


def initializes_beside(root):
    (root / "new").mkdir()
    (root / "new/rows").write_text("")


def wipes_and_initializes(root):
    (root / "db/rows").unlink()
    (root / "db/rows").write_text("")
    (root / "db/rows").read_text()


def reads_and_initializes(root):
    reads(root)
    for number in range(30):
        (root / str(number)).touch()


@pytest.mark.parametrize(
    ("service", "verdict"),
    [
        (reads, ""),
        (count_files, "the restore test read none"),
        (initializes_beside, "the service initialized new data: it created files"),
        (wipes_and_initializes, "the service initialized new data: it created files"),
        (reads_and_initializes, "the service initialized new data: volume data had 1 files"),
    ],
)
def test_a_service_that_initializes_new_data_does_not_pass(tmp_path, service, verdict):
    (tmp_path / "db").mkdir()
    assert not has_content(tmp_path)
    (tmp_path / "db/rows").write_text("precious")
    before = FileCounts({"data": count_files(tmp_path)})
    with closing(Observer(tmp_path)) as observer:
        service(tmp_path)
        activity = observer.activity()
    try:
        said = judge(before, FileCounts({"data": count_files(tmp_path)}), {"data": activity})
    except ContainerError as error:
        said = str(error)
    assert said.startswith(verdict)
    assert bool(said) == bool(verdict)


@pytest.mark.parametrize("elsewhere", [{"other_volumes": 1}, {"layer": 900}])
def test_data_that_is_initialized_outside_the_restored_volumes_does_not_pass(elsewhere):
    with pytest.raises(ContainerError, match="initialized new data"):
        judge(FileCounts({"data": 1}), FileCounts({"data": 1}, **elsewhere), {"data": Activity(False, False)})


def test_a_second_database_beside_the_restored_one_does_not_pass():
    before, after = FileCounts({"data": 1200, "conf": 1}), FileCounts({"data": 2170, "conf": 1})
    with pytest.raises(ContainerError, match="volume data had 1200 files"):
        judge(before, after, {"data": Activity(False, False), "conf": Activity(True, False)})


SWAPS = [VolumeSwap(name=name, restored=f"{name}.restored", kept=f"{name}.kept") for name in ("rows", "wal")]


async def volumes_to_swap(tmp_path) -> Volumes:
    volumes = Volumes(tmp_path)
    for name in (name for one in SWAPS for name in (one.name, one.restored)):
        await volumes.create(name, Driver(), {"of": name})
        (volumes.mountpoint(name) / "file").write_text(name)
    return volumes


def contents(volumes):
    return {one.name: (volumes.mountpoint(one.name) / "file").read_text() for one in volumes.all()}


@pytest.mark.parametrize("renames", range(4))
async def test_an_interrupted_swap_is_finished_by_the_next_call(tmp_path, monkeypatch, renames):
    volumes, rename, done = await volumes_to_swap(tmp_path), Path.rename, []

    def failing(path, new):
        if path.name == "_data":
            done.append(path)
            if len(done) == renames + 1:
                raise OSError("interrupted")
        return rename(path, new)

    monkeypatch.setattr(Path, "rename", failing)
    with pytest.raises(Unavailable):
        await swap(Copies(volumes), SWAPS)
    for _ in range(2):
        await swap(Copies(volumes), SWAPS)
    assert contents(volumes) == {"rows": "rows.restored", "wal": "wal.restored", "rows.kept": "rows", "wal.kept": "wal"}
    assert volumes.get("rows").labels == {"of": "rows"}


@pytest.mark.parametrize(("used", "released"), [("wal", False), ("wal.restored", True)])
async def test_no_volume_is_swapped_if_one_is_in_use_or_was_changed(tmp_path, monkeypatch, used, released):
    monkeypatch.setattr(copy_store, "_RELEASE_LIMIT", 0.0)
    volumes = await volumes_to_swap(tmp_path)
    before = contents(volumes)
    await volumes.hold_existing("container", used)
    if released:
        await volumes.release("container")
    with pytest.raises(FailedPrecondition, match=f"volume {used} "):
        await swap(Copies(volumes), SWAPS)
    assert contents(volumes) == before
