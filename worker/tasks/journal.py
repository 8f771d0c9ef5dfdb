"""The worker's journal of its tasks, for restarts: an append-only file of TaskRecord entries.

Each entry consists of a length, a CRC-32 and the data. An entry that a power loss has truncated is dropped, with all
later entries. The file is fsynced only on request (`sync`), because a killed worker loses no written data, and a power
loss also ends the containers that the journal describes. Secrets, configs and registry logins are never written: an
unprepared task waits for the managers anyway. The file is compacted when most of its entries are obsolete.

One thread does all writing, in order, because the worker's event loop also sends heartbeats and answers DNS queries.
"""

import asyncio
import copy
import os
import struct
import zlib
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.files.descriptors import Closing
from flota.base.files.format_versions import message_bytes, parse_message
from flota.base.files.path_checks import exists
from flota.base.files.small_files import write_all
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask, StopProgress, TaskRecord
from flota.v1.types_pb2 import TaskStatus

_log = structlog.get_logger("tasks")
_SUBJECT = "the journal of tasks"
_HEAD = struct.Struct("<II")
_MAX_ENTRY = 64 << 20
# A file smaller than this is not compacted.
_SMALL = 1 << 20


@dataclass(slots=True)
class Remembered:
    """The recorded state of one task."""

    task: Task
    status: TaskStatus | None = None
    prepared: PreparedTask | None = None
    # See TaskRecord.ending and TaskRecord.stop.
    ending: TaskStatus | None = None
    stop: StopProgress | None = None
    # Entries of an unknown kind, kept for the release that wrote them.
    others: list[TaskRecord] = field(default_factory=list)


class Journal:
    """The journal at `path`. Open it first; later disk errors are only logged, so that a full disk stops no task."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tasks: dict[str, Remembered] = {}
        self._file = -1
        self._size = 0
        self._live = 0
        self._broken = False
        # After `open`, only this thread uses the attributes above.
        self._thread = ThreadPoolExecutor(1, "journal")
        self._last_write: Future[None] | None = None

    def open(self) -> dict[str, Remembered]:
        """Read the journal and open it for writing. Raises OSError, Unreadable."""
        self._path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        if exists(self._path):
            for record in _entries(self._path.read_bytes(), self._path):
                self._take(record)
        self._try_rewrite()
        return {task_id: replace(known) for task_id, known in self._tasks.items()}

    def close(self) -> None:
        """Write the remaining entries, and close the file. Blocks."""
        self._thread.shutdown()
        self._close_file()

    def _close_file(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def assigned(self, task: Task) -> None:
        """Record the managers' current version of the task."""
        self._append(TaskRecord(task_id=task.id, task=task))

    def observed(
        self,
        task_id: str,
        status: TaskStatus,
        prepared: PreparedTask | None = None,
        ending: TaskStatus | None = None,
        stop: StopProgress | None = None,
    ) -> None:
        """Record the task's status, `prepared` if it is new, and `ending` and `stop` while the program is stopping."""
        records = [TaskRecord(task_id=task_id, status=status, ending=ending, stop=stop)]
        if prepared is not None:
            records.insert(0, TaskRecord(task_id=task_id, prepared=prepared))
        self._append(*records)

    def forget(self, task_id: str) -> None:
        """Record that the task is removed."""
        self._append(TaskRecord(task_id=task_id, forgotten=True))

    def compact(self) -> None:
        """Erase the entries of removed tasks, whose variables may hold passwords."""
        self._last_write = self._thread.submit(self._try_rewrite)

    async def written(self) -> None:
        """Wait until the entries so far would survive a crash of the worker."""
        if self._last_write is not None and not self._last_write.done():
            await asyncio.get_running_loop().run_in_executor(self._thread, self._last_write.result)

    async def sync(self) -> None:
        """Make the entries so far survive a power loss."""
        await self.written()
        try:
            await asyncio.to_thread(_sync, self._path, self._path.parent)
        except OSError as error:
            self._mark_broken(error)

    def _take(self, record: TaskRecord) -> None:
        known = self._tasks.get(record.task_id)
        match record.WhichOneof("entry"):
            case "task" if known is None:
                self._tasks[record.task_id] = Remembered(record.task)
            case "task":
                assert known is not None
                known.task = record.task
            case "status" if known is not None:
                known.status = record.status
                known.ending = record.ending if record.HasField("ending") else None
                known.stop = record.stop if record.HasField("stop") else None
            case "prepared" if known is not None:
                known.prepared = record.prepared
            case "forgotten":
                self._tasks.pop(record.task_id, None)
            case None if known is not None:
                known.others.append(record)

    def _append(self, *records: TaskRecord) -> None:
        self._last_write = self._thread.submit(self._write, *records)

    def _write(self, *records: TaskRecord) -> None:
        for record in records:
            self._take(record)
        entries = b"".join(map(_entry, records))
        try:
            if self._broken or self._size > max(_SMALL, 4 * self._live):
                self._rewrite()
            else:
                write_all(self._file, entries)
                self._size += len(entries)
        except OSError as error:
            self._mark_broken(error)

    def _mark_broken(self, error: OSError) -> None:
        # The next reader drops a partial entry and everything after it, so the file must be rewritten first.
        self._broken = True
        _log.warning("cannot write the tasks' journal", path=str(self._path), reason=error.strerror)
        conditions.report(Code.COMPONENT_FAILING, _SUBJECT, str(error))

    def _try_rewrite(self) -> None:
        try:
            self._rewrite()
        except OSError as error:
            self._mark_broken(error)

    def _rewrite(self) -> None:
        """Compact the journal into a new file."""
        self._close_file()
        data = b"".join(_entry(record) for known in self._tasks.values() for record in _records(known))
        new = self._path.with_name(f"{self._path.name}.new")
        new.write_bytes(data)
        # Sync before the rename. Otherwise a power loss could leave an empty journal and lose synced entries.
        _sync(new)
        new.rename(self._path)
        self._file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        self._size = self._live = len(data)
        self._broken = False
        conditions.clear(Code.COMPONENT_FAILING, _SUBJECT)


def _sync(*paths: Path) -> None:
    for path in paths:
        with Closing(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
            os.fsync(descriptor)


def _records(known: Remembered) -> Iterator[TaskRecord]:
    task_id = known.task.id
    yield TaskRecord(task_id=task_id, task=known.task)
    if known.status is not None:
        yield TaskRecord(task_id=task_id, status=known.status, ending=known.ending, stop=known.stop)
    if known.prepared is not None:
        yield TaskRecord(task_id=task_id, prepared=known.prepared)
    yield from known.others


def _entry(record: TaskRecord) -> bytes:
    if record.task.spec.container.registry_auth:
        record = copy.deepcopy(record)
        record.task.spec.container.registry_auth = ""
    data = message_bytes(record)
    return _HEAD.pack(len(data), zlib.crc32(data)) + data


def _entries(data: bytes, path: Path) -> Iterator[TaskRecord]:
    at = 0
    while at + _HEAD.size <= len(data):
        length, checksum = _HEAD.unpack_from(data, at)
        body = data[at + _HEAD.size : at + _HEAD.size + length]
        # After a power loss the file may end in zeros, which look like empty entries with a valid checksum.
        if not 0 < length <= _MAX_ENTRY or len(body) != length or zlib.crc32(body) != checksum:
            break
        yield parse_message(body, TaskRecord, path)
        at += _HEAD.size + length
    if at != len(data):
        _log.warning("the tasks' journal is truncated or damaged: ignoring its end", bytes=len(data) - at)
