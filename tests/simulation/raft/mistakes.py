"""Seeded bugs of the driver and the storage (bugs.py has those of the core). The simulation must find each."""

import os
from collections.abc import Callable

import pytest

from flota.manager.raft import storage
from flota.manager.raft.core import ReadState, Ready
from flota.manager.raft.driver import Driver
from flota.manager.raft.read_barrier import ReadBarrier
from flota.manager.raft.segment import SegmentWriter, encode_record
from flota.manager.raft.snapshots import SnapshotDraft
from flota.manager.raft.storage import Loaded, Storage
from flota.v1.raft_pb2 import Entry, HardState


def log_without_sync(patch: pytest.MonkeyPatch) -> None:
    """Records are written, and not synced."""

    def write(writer: SegmentWriter, payload: bytes) -> None:
        record = encode_record(writer.number, payload)
        os.write(writer._descriptor, record)
        writer.number += 1
        writer.size += len(record)

    patch.setattr(SegmentWriter, "_write", write)


def snapshot_without_sync(patch: pytest.MonkeyPatch) -> None:
    """A snapshot gets its name before it is synced."""

    def finish(draft: SnapshotDraft) -> None:
        draft._write_next(bytes(draft._gathered))
        draft._write_record(last=True)
        draft._close()

    patch.setattr(SnapshotDraft, "finish", finish)


def early_reads(patch: pytest.MonkeyPatch) -> None:
    """Reads are served before their index is applied."""

    serve = ReadBarrier.serve

    def serve_at_once(reads: ReadBarrier, answers: list[ReadState], applied: int) -> None:
        serve(reads, answers, 2**63)

    patch.setattr(ReadBarrier, "serve", serve_at_once)


def replaced_in_memory(patch: pytest.MonkeyPatch) -> None:
    """Log entries that a start finds replaced by a snapshot stay on disk as if they were valid."""
    join = Storage._join

    def forgets(one: Storage, loaded: Loaded) -> None:
        join(one, loaded)
        one._restored = 0

    patch.setattr(Storage, "_join", forgets)
    # Nor is it found out later, as it is for logs of the first release.
    patch.setattr(storage, "_follows_the_snapshot", lambda first, loaded: False)


def commit_index_taken_for_written(patch: pytest.MonkeyPatch) -> None:
    """A commit index counts as written once the core has told of it, whether or not anything was written then."""
    handle, persist = Driver._handle, Storage.persist
    must_save: dict[Storage, bool] = {}

    async def notes(driver: Driver, ready: Ready) -> None:
        regrouped = any(entry.type == Entry.TYPE_CONF_CHANGE for entry in ready.committed)
        must_save[driver._storage] = ready.hard_state is not None or regrouped
        await handle(driver, ready)

    def writes(one: Storage, state: HardState | None, entries: list[Entry], restored: int = 0) -> None:
        persist(one, state if must_save.get(one, True) else None, entries, restored)

    patch.setattr(Driver, "_handle", notes)
    patch.setattr(Storage, "persist", writes)


MISTAKES: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    kind.__name__: kind
    for kind in (
        log_without_sync,
        snapshot_without_sync,
        early_reads,
        replaced_in_memory,
        commit_index_taken_for_written,
    )
}
