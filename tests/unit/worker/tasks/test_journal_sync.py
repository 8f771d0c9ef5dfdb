"""What the journal has on disk when `sync` returns."""

import os
from pathlib import Path
from unittest.mock import Mock

from flota.v1.types_pb2 import TaskStatus
from flota.worker.tasks.journal import Journal
from flota.worker.tasks.state_machine import RUNNING, STARTING
from tests.unit.worker.node import task
from tests.unit.worker.tasks.support import ID


async def test_entries_and_the_files_name_are_synced_and_a_failure_leads_to_a_new_file(tmp_path, monkeypatch):
    path, synced = tmp_path / "tasks" / "journal", []

    def fsync(descriptor):
        file = Path(f"/proc/self/fd/{descriptor}").resolve()
        synced.append((file.name, file.is_file() and b"busybox" in file.read_bytes()))

    reported = Mock()
    monkeypatch.setattr("flota.worker.tasks.journal.conditions", reported)
    monkeypatch.setattr(os, "fsync", fsync)
    journal = Journal(path)
    journal.open()
    journal.assigned(task())
    await journal.sync()
    assert synced == [("journal.new", False), ("journal", True), ("tasks", False)]
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", Mock(side_effect=OSError("I/O error")))
        await journal.sync()
    for state in (STARTING, RUNNING):
        journal.observed(ID, TaskStatus(state=state))
    journal.close()
    assert synced[3:] == [("journal.new", True)]
    assert [name for name, *_ in reported.mock_calls] == ["clear", "report", "clear"]
    assert not open_files(tmp_path)


def open_files(directory):
    return [link for link in Path("/proc/self/fd").iterdir() if directory in link.resolve().parents]
