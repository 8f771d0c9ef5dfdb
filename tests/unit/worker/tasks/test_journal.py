"""The journal that preserves a worker's tasks across restarts."""

import asyncio
import os
import threading
from contextlib import closing
from pathlib import Path

import pytest

from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.tasks import journal as module
from flota.worker.tasks.journal import Journal, Remembered
from tests.unit.worker.node import task

RUNNING = TaskState.TASK_STATE_RUNNING


def filled(path: Path) -> Journal:
    journal = Journal(path)
    journal.open()
    for name in ("a", "b"):
        one = task()
        one.id = name
        journal.assigned(one)
    journal.observed("a", TaskStatus(state=RUNNING), PreparedTask(image_id="sha256:1"))
    journal.forget("b")
    asyncio.run(journal.written())
    return journal


def test_the_latest_record_of_each_kind_is_restored(tmp_path: Path) -> None:
    journal = filled(tmp_path / "journal")
    journal.observed("a", TaskStatus(state=TaskState.TASK_STATE_FAILED))
    # The status of a task that was never assigned is ignored.
    journal.observed("c", TaskStatus(state=RUNNING))
    journal.close()
    known = Journal(tmp_path / "journal").open()
    assert list(known) == ["a"]
    assert known["a"].task.spec.container.image == "busybox"
    assert known["a"].status == TaskStatus(state=TaskState.TASK_STATE_FAILED)
    assert known["a"].prepared == PreparedTask(image_id="sha256:1")


@pytest.mark.parametrize("lost", [1, 7, 9, 20])
def test_a_torn_last_record_loses_only_that_record(tmp_path: Path, lost: int) -> None:
    path = tmp_path / "journal"
    journal = filled(path)
    whole = path.read_bytes()
    journal.observed("a", TaskStatus(state=TaskState.TASK_STATE_FAILED, error="x" * 30))
    journal.close()
    os.truncate(path, path.stat().st_size - lost)
    again = Journal(path)
    status = again.open()["a"].status
    assert status is not None
    assert status.state == RUNNING
    # Records appended after the recovery are readable.
    again.observed("a", TaskStatus(state=TaskState.TASK_STATE_COMPLETE))
    again.close()
    assert len(path.read_bytes()) < len(whole)
    last = Journal(path).open()["a"].status
    assert last is not None
    assert last.state == TaskState.TASK_STATE_COMPLETE


def test_a_corrupt_byte_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    filled(path).close()
    data = bytearray(path.read_bytes())
    data[20] ^= 1
    path.write_bytes(data)
    assert Journal(path).open() == {}


def test_the_journal_is_compacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_SMALL", 1000)
    journal = filled(tmp_path / "journal")
    for number in range(500):
        journal.observed("a", TaskStatus(state=RUNNING, message=f"message {number}"))
    asyncio.run(journal.written())
    assert (tmp_path / "journal").stat().st_size < 2000
    journal.close()
    status = Journal(tmp_path / "journal").open()["a"].status
    assert status is not None
    assert status.message == "message 499"


def test_the_journal_recovers_after_a_short_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = filled(tmp_path / "journal")

    def half(descriptor: int, data: bytes) -> int:
        return real(descriptor, data[:5])

    real = os.write
    monkeypatch.setattr(os, "write", half)
    journal.observed("a", TaskStatus(state=RUNNING, message="lost"))
    asyncio.run(journal.written())
    monkeypatch.setattr(os, "write", real)
    journal.observed("a", TaskStatus(state=RUNNING, message="kept"))
    journal.close()
    status = Journal(tmp_path / "journal").open()["a"].status
    assert status is not None
    assert status.message == "kept"


def test_a_worker_starts_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    filled(tmp_path / "journal").close()

    def full(path: Path, data: bytes) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(Path, "write_bytes", full)
        journal = Journal(tmp_path / "journal")
        assert list(journal.open()) == ["a"]
        journal.observed("a", TaskStatus(state=RUNNING, message="lost"))
        asyncio.run(journal.written())
    # The disk has free space again.
    journal.observed("a", TaskStatus(state=RUNNING, message="kept"))
    journal.close()
    status = Journal(tmp_path / "journal").open()["a"].status
    assert status is not None
    assert status.message == "kept"


async def test_a_frozen_disk_delays_only_those_who_wait_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal(tmp_path / "journal")
    journal.open()
    thawed, write = threading.Event(), os.write
    monkeypatch.setattr(os, "write", lambda *arguments: thawed.wait(30) and write(*arguments))
    journal.assigned(task())
    written = asyncio.create_task(journal.written())
    await asyncio.sleep(0)
    assert not written.done()
    thawed.set()
    await written
    assert (tmp_path / "journal").stat().st_size
    journal.close()


def test_compaction_neither_loses_nor_invents_a_record(tmp_path: Path) -> None:
    stopped = Task(id="a", desired_state=TaskState.TASK_STATE_SHUTDOWN)
    with closing(filled(tmp_path / "journal")) as journal:
        journal.assigned(stopped)
        journal.assigned(Task(id="new"))
        journal.compact()
    with closing(Journal(tmp_path / "journal")) as journal:
        assert journal.open() == {
            "a": Remembered(stopped, TaskStatus(state=RUNNING), PreparedTask(image_id="sha256:1")),
            "new": Remembered(Task(id="new")),
        }


@pytest.mark.parametrize(("small", "live_bytes"), [(1 << 20, 1), (1, 1000)])
def test_a_small_or_mostly_current_journal_is_only_appended_to(tmp_path, monkeypatch, small, live_bytes) -> None:
    monkeypatch.setattr(module, "_SMALL", small)
    with closing(Journal(tmp_path / "journal")) as journal:
        journal.open()
        journal.assigned(Task(id="a", service_id="s" * live_bytes))
        journal.compact()
        for _ in range(20):
            journal.observed("a", TaskStatus(message="repeated"))
    assert (tmp_path / "journal").read_bytes().count(b"repeated") == 20


def test_a_registry_login_is_not_written(tmp_path) -> None:
    assigned = Task(id="a", spec={"container": {"image": "web", "registry_auth": "the login"}})
    with closing(Journal(tmp_path / "journal")) as journal:
        journal.open()
        journal.assigned(assigned)
    assert b"the login" not in (tmp_path / "journal").read_bytes()
    assert assigned.spec.container.registry_auth == "the login"
    with closing(Journal(tmp_path / "journal")) as journal:
        assert journal.open()["a"].task.spec.container.image == "web"
