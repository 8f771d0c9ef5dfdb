"""The journal of tasks opens after a power loss, which may leave zeros in place of the data that was not synced."""

from contextlib import closing

from flota.v1.objects_pb2 import Task
from flota.worker.tasks.journal import Journal


def test_zeros_at_the_end_are_dropped(tmp_path):
    path = tmp_path / "journal"
    with closing(Journal(path)) as journal:
        journal.open()
        journal.assigned(Task(id="kept"))
    path.write_bytes(path.read_bytes() + bytes(4096))
    with closing(Journal(path)) as journal:
        assert list(journal.open()) == ["kept"]
