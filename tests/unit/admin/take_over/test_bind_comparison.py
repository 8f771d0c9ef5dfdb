"""Which files of a task's bind mount are newer than this machine's."""

import io
import os
import shutil
import tarfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flota.admin.take_over.hand_back import bind_comparison, remote_binds
from flota.admin.take_over.hand_back.bind_comparison import newer_files
from flota.admin.take_over.hand_back.facts import Facts
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.tasks_pb2 import CopyResponse
from flota.v1.types_pb2 import TaskState


def archive_of(path):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.add(path, "data")
    return buffer.getvalue()


@pytest.fixture
def folders(tmp_path):
    """The task's folder, and an equal one on this machine."""
    (tmp_path / "there/sub").mkdir(parents=True)
    (tmp_path / "there/sub/rows").write_text("one")
    return tmp_path / "there", shutil.copytree(tmp_path / "there", tmp_path / "here")


def test_shared_storage_has_no_newer_files_while_it_is_written(folders):
    there, _ = folders
    archive = archive_of(there)
    (there / "sub/rows").write_text("one two")
    assert newer_files(archive, there, []) == set()


def test_a_file_that_is_missing_or_older_here_is_found(folders):
    there, here = folders
    assert newer_files(archive_of(there), here, []) == set()
    os.utime(here / "sub/rows", (0, 0))
    (there / "new").touch()
    assert newer_files(archive_of(there), here, []) == {f"{here}/new", f"{here}/sub/rows"}
    assert newer_files(archive_of(there), here, [Path("sub")]) == {f"{here}/new"}
    assert newer_files(archive_of(there / "sub/rows"), here / "sub/rows", []) == {f"{here}/sub/rows"}


@pytest.mark.parametrize(("size", "names"), [(0, []), (100, []), (20_000, ["large"])])
def test_the_start_of_an_archive_suffices(folders, size, names):
    there, here = folders
    (there / "large").write_bytes(bytes(100_000))
    assert newer_files(archive_of(there)[:size], here, []) == {f"{here}/{name}" for name in names}


def session_serving(folder, ending):
    """Each Copy call sends the folder's archive, and then `ending`."""

    def copy():
        archive = archive_of(folder)
        parts = [CopyResponse(data=archive[start : start + 4096]) for start in range(0, len(archive), 4096)]
        read = AsyncMock(side_effect=[CopyResponse(started={"exists": True}), *parts, ending])
        return Mock(write=AsyncMock(), read=read)

    return SimpleNamespace(tasks=SimpleNamespace(Copy=copy))


@pytest.mark.parametrize(
    ("size", "ending", "file_system", "desired", "is_refused"),
    [
        # Equal files pass only if all of them were compared.
        (10, None, "ext4", "RUNNING", False),
        (100_000, None, "ext4", "RUNNING", True),
        (10, TimeoutError(), "ext4", "RUNNING", True),
        # A share has the same files on every node.
        (100_000, None, "nfs", "RUNNING", False),
        # The remedy stops the writers.
        (10, TimeoutError(), "ext4", "SHUTDOWN", False),
    ],
)
async def test_files_that_were_not_compared_may_be_newer(
    folders, monkeypatch, size, ending, file_system, desired, is_refused
):
    there, here = folders
    (there / "film").write_bytes(bytes(size))
    shutil.copy2(there / "film", here)
    monkeypatch.setattr(bind_comparison, "_COMPARED_BYTES", 50_000)
    monkeypatch.setattr("flota.base.files.file_systems.file_system_of", lambda path: file_system)
    task = Task(node_id="w1", desired_state=f"TASK_STATE_{desired}", status={"state": "TASK_STATE_RUNNING"})
    task.spec.container.mounts.add(type="TYPE_BIND", source=str(here), target="/data")
    facts = Facts("shop", Mock(), tasks=[task], nodes=[Node(id="w1", status={"address": "192.0.2.2"})], node_id="m1")
    facts.remote_binds = await bind_comparison.find_remote_binds(session_serving(there, ending), facts)
    assert ["could not compare" in text for text in remote_binds.conflicts(facts)] == [True] * is_refused
    assert all(line.endswith(f"{here}/") for line in remote_binds.copy_commands(facts) if line.startswith("rsync"))


@pytest.mark.parametrize(
    ("history", "has_containers", "is_mounted", "is_refused"),
    [
        ("w1", True, True, True),
        ("m1 w1", True, True, True),
        # A successor has failed here, and the former task still serves.
        ("w1-running m1", True, True, True),
        ("m1-running w1", True, True, False),
        # The last writer ran here, or nothing has started on the other node.
        ("w1 m1", True, True, False),
        ("m1 w1-rejected", True, True, False),
        # Each node of a global service has its own files.
        ("m1-global w1-global", True, True, False),
        ("w1", True, False, False),
        # The remedy has removed Docker's containers.
        ("w1", False, True, False),
    ],
)
async def test_a_stopped_writer_may_have_left_newer_files(folders, history, has_containers, is_mounted, is_refused):
    there, here = folders
    service = Service(spec={"annotations": {"name": "shop_app", "labels": {STACK: "shop"}}})
    service.spec.task.container.mounts.add(type="TYPE_BIND", source=str(here), target="/data")
    tasks = []
    for index, (node, _, kind) in enumerate(word.partition("-") for word in history.split()):
        task = Task(node_id=node, slot=int(kind != "global"), spec=service.spec.task, meta={"created_index": index})
        state = TaskState.TASK_STATE_RUNNING if kind == "running" else TaskState.TASK_STATE_SHUTDOWN
        task.desired_state = task.status.state = state
        task.status.container.container_id = "" if kind == "rejected" else "1"
        tasks.append(task)
    if not is_mounted:
        del service.spec.task.container.mounts[:]
    facts = Facts("shop", Mock(), [Mock(project="shop")] * has_containers, services=[service], node_id="m1")
    facts.tasks, facts.nodes = tasks[::-1], [Node(id="w1")]
    found = await bind_comparison.find_remote_binds(session_serving(there, TimeoutError()), facts)
    assert [bind.path for bind in found] == [str(here)] * is_refused
