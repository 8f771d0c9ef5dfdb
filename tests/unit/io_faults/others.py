"""The operations on containers' files, images, and the state of managers and workers."""

import io
import sys
import tarfile
from contextlib import AsyncExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flota.cli.commands import backup
from flota.manager.raft.interface import StorageCorrupt
from flota.manager.raft.storage import Storage
from flota.rpc.backups import write_backup
from flota.rpc.errors import FlotaError
from flota.terminal.failures import CommandFailed
from flota.terminal.streams import local_archives
from flota.v1.objects_pb2 import Task
from flota.v1.raft_pb2 import Entry, HardState, SnapshotMeta
from flota.v1.store_pb2 import BackupHeader
from flota.worker.calls import archive_program
from flota.worker.images.peer_transfer import fetching
from flota.worker.tasks.journal import Journal
from tests.unit.io_faults.volumes import EARLIER, LATER, write_rows
from tests.unit.worker.images.making import MadeImage, directory, docker_save, parts, tar
from tests.unit.worker.images.nodes import ImageNodes
from tests.unit.worker.volumes.transfer.trees import account


def _contents(root):
    """Return the mode, content and link target of each entry. Archives round the times."""
    return {name: (entry[0], *entry[4:6]) for name, entry in account(root).items()}


async def _copy(place, disk, run):
    """Each file is either replaced or left as it was."""
    source, target = place / "from/data", place / "to/data"
    for root, version in ((source, LATER), (target, EARLIER)):
        (root / "inner").mkdir(parents=True)
        write_rows(root / "inner", version)
    (source / "new").mkdir(0o750)
    (source / "new/program").write_text("#!/bin/sh")
    (source / "new/program").chmod(0o755)
    (source / "new/symlink").symlink_to("program")
    (source / "new/twin").hardlink_to(source / "new/program")
    earlier = _contents(target)
    later = earlier | _contents(source)
    with disk.failing(OSError, tarfile.TarError, CommandFailed):
        run(source, target)
    found = _contents(target)
    if disk.error:
        assert all(found[name][1] in (earlier[name][1], later[name][1]) for name in earlier)
    else:
        assert found == later


async def cp_from_container(place, disk):
    def run(source, target):
        archive = io.BytesIO()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdout", SimpleNamespace(buffer=archive))
            archive_program._read(source, "data")
        local_archives.extract(io.BytesIO(archive.getvalue()), target, keep_owners=False)

    await _copy(place, disk, run)


async def cp_to_container(place, disk):
    def run(source, target):
        archive = b"".join(local_archives.pack(source, "data", keep_owners=True))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(archive)))
            archive_program._write(target.parent, keep_kinds=True, owner=None)

    await _copy(place, disk, run)


CONTENT = bytes(range(256)) * 64
IMAGE = MadeImage([tar([directory("etc"), ("etc/rows", CONTENT)])])


async def layer(place, disk):
    async with AsyncExitStack() as stack:
        # Do not retry for seconds while the sender's block stays bad.
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(fetching, "_TIMEOUT", 0.0)
        nodes = ImageNodes(place, stack)
        sender, receiver = await nodes.node("n1", "127.0.0.11"), await nodes.node("n2", "127.0.0.12")
        await sender.load(parts(docker_save([(IMAGE, ["app:latest"])])))
        with disk.failing(FlotaError, OSError):
            image = await receiver.provide(f"app:latest@{IMAGE.id}")
        if disk.error:
            image = await receiver.provide(f"app:latest@{IMAGE.id}")
        disk.drop_caches()
        assert (receiver.layers_directory / image.layers[0] / "etc/rows").read_bytes() == CONTENT


def _entry(index):
    return Entry(index=index, term=1, data=f"entry {index}".encode())


def _state(index):
    return f"the state at {index}".encode()


async def raft(place, disk):
    """A start, appends, a snapshot and compaction. Every acknowledged entry survives, and the log can continue."""

    def append(storage):
        storage.persist(HardState(term=1), [_entry(len(acknowledged) + 1)])
        acknowledged.append(True)

    def compact(storage):
        index = len(acknowledged)
        storage.save_snapshot(SnapshotMeta(index=index, term=1), [_state(index)])
        storage.release(index)

    acknowledged, directory = [], place / "raft"
    with closing(Storage.open(directory, segment_bytes=200)[0]) as storage:
        for step in (append, compact, append):
            step(storage)
    storage = None
    with disk.failing(OSError, StorageCorrupt):
        storage, loaded = Storage.open(directory, segment_bytes=200)
        assert (b"".join(storage.state()), loaded.entries[-1]) == (_state(1), _entry(2))
        for step in (append, append, compact, append):
            step(storage)
    with closing(storage or Storage.open(directory)[0]) as storage:
        append(storage)
    disk.drop_caches()
    storage, loaded = Storage.open(directory)
    with closing(storage):
        index = loaded.snapshot.index
        assert b"".join(storage.state()) == _state(index)
    expected = [_entry(number) for number in range(index + 1, len(acknowledged) + 1)]
    assert [entry for entry in loaded.entries if entry.index > index] == expected


async def swarm_backup(place, disk):
    file = place / "swarm"
    earlier, later = (b"".join(write_backup(BackupHeader(), [_state(index) * 999])) for index in (1, 2))
    file.write_bytes(earlier)
    with disk.failing(CommandFailed, OSError), backup.replacing(file) as output:
        output.write(later)
    disk.drop_caches()
    assert file.read_bytes() in ([earlier, later] if disk.error else [later])


async def task_journal(place, disk):
    """A fault stops no task. Unless a condition reports it, `sync` has put every entry on the disk."""

    async def record(*task_ids):
        with closing(Journal(place / "journal")) as journal:
            journal.open()
            for task_id in task_ids:
                journal.assigned(Task(id=task_id))
                await journal.sync()

    await record("first")
    with pytest.MonkeyPatch.context() as patch, disk.failing(OSError):
        patch.setattr("flota.worker.tasks.journal.conditions", conditions := Mock())
        await record("second", "third")
        if conditions.mock_calls[-1][0] == "report":
            raise OSError("reported as a condition")
    disk.drop_caches()
    with closing(Journal(place / "journal")) as journal:
        known = list(journal.open())
    expected = ["first", "second", "third"]
    assert known == (expected[: max(1, len(known))] if disk.error else expected)
