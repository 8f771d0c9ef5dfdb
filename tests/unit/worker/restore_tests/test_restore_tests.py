"""The worker's guards in restore tests. Containers are in tests/cluster/backups."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.restore_tests.data_use import Activity, FileCounts, Observer, count_files, has_content, judge
from flota.worker.restore_tests.isolation import isolate
from flota.worker.runtime.container import ContainerError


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
