"""The syncs that make the Raft directory survive a power loss, and the files and space that it holds."""

import os
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.manager.raft import disk_reserve, segment, snapshots
from flota.manager.raft.encryption import KeyRing
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import Entry, HardState, Member, SnapshotMeta
from tests.unit.manager.raft.driver import failing

META = SnapshotMeta(index=1, term=1)


def entry(index):
    return [Entry(index=index, term=1)]


@pytest.fixture
def synced(monkeypatch):
    """The suffixes of the files, and the names of the directories, that are synced."""
    names = []

    def record(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        names.append(path.suffix or path.name)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "fdatasync", record)
    return names


@pytest.fixture
def directory(tmp_path, synced):
    """A Raft directory, in which the test must leave no file open."""
    yield tmp_path / "raft"
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            assert not link.readlink().is_relative_to(tmp_path)


def opened(directory, **options):
    return closing(Storage.open(directory, **options)[0])


def test_contents_are_synced_before_names(directory, synced):
    with opened(directory) as storage:
        synced.clear()
        storage.persist(None, entry(1))
        storage.persist(None, entry(2))
        storage.save_snapshot(META, [])
        assert synced == [".log", "log", ".log", ".log", ".tmp", "snapshots"]
        storage.renew_keys(None)


@pytest.mark.parametrize(("kept_bytes", "segments", "syncs"), [(None, 1, 1), (0, 2, 2), (-9, 1, 2)])
def test_a_start_syncs_and_rereads_what_may_be_only_cached(directory, synced, monkeypatch, kept_bytes, segments, syncs):
    with opened(directory, segment_bytes=1) as storage:
        for index in (1, 2, 3):
            storage.persist(None, entry(index))
    last, dropped = max(directory.glob("log/*")), []
    last.write_bytes(last.read_bytes()[:kept_bytes])
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: dropped.append(arguments[-1]))
    synced.clear()
    with opened(directory):
        assert sorted(synced) == [*[".log"] * syncs, "log", "raft", "snapshots"]
    assert dropped == [os.POSIX_FADV_DONTNEED] * segments


def test_a_start_fails_if_the_directory_is_in_use_or_cannot_be_synced(directory):
    with opened(directory), pytest.raises(OSError, match="in use"):
        Storage.open(directory)
    with failing(os, "fsync"), pytest.raises(OSError, match="Input/output"):
        Storage.open(directory)


def test_a_log_is_durably_set_aside_before_the_identity_changes(directory, synced):
    with opened(directory) as storage:
        storage.save_member(Member(raft_id=1))
        storage.save_successor(Member(raft_id=2), has_conflict=False)
    synced.clear()
    with opened(directory):
        assert synced[4:7] == ["setting-aside", "raft", "raft"]
        assert synced.count("raft") == 3


@pytest.mark.parametrize("earlier", [0, 1])
@pytest.mark.parametrize("can_truncate", [True, False])
def test_a_failed_record_is_never_loaded_after_the_log_continues(directory, synced, monkeypatch, earlier, can_truncate):
    append = segment.SegmentWriter.append

    def append_without_sync(writer, record):
        with failing(os, "fdatasync"):
            append(writer, record)

    with opened(directory) as storage:
        for _ in range(earlier):
            storage.persist(None, [])
        with monkeypatch.context() as patch, nullcontext() if can_truncate else failing(os, "ftruncate"):
            patch.setattr(segment.SegmentWriter, "append", append_without_sync)
            synced.clear()
            with pytest.raises(OSError, match="Input/output"):
                storage.persist(None, [Entry(index=1, term=1, data=bytes(1000))])
        [file] = directory.glob("log/*")
        assert (file.stat().st_size < 1000) == (synced[-1:] == [".log"]) == can_truncate
        with failing(os, "fdatasync"), pytest.raises(OSError, match="Input/output"):
            storage.persist(None, [])
        storage.persist(HardState(term=2), [])
    storage, loaded = Storage.open(directory)
    storage.close()
    assert (loaded.entries, loaded.hard_state.term, len(list(directory.glob("log/*")))) == ([], 2, 2)


@pytest.mark.parametrize(("owner", "name"), [(os, "fsync"), (snapshots, "write_all"), (snapshots, "sync_directory")])
def test_a_failed_snapshot_leaves_nothing_behind(directory, owner, name):
    with opened(directory) as storage, failing(owner, name):
        with pytest.raises(OSError, match="Input/output"):
            storage.save_snapshot(META, [b"state"])
        assert (list(directory.glob("snapshots/*")), storage.snapshots.keys_of_drafts) == ([], set())


def test_a_draft_is_kept_after_a_failed_rewrite_and_removed_after_a_crash(directory):
    with opened(directory) as storage:
        storage.save_snapshot(SnapshotMeta(), [])
        storage.save_snapshot(META, [b"old"], keep=0)
        assert len(storage.snapshots.paths()) == 1
        draft, abandoned = storage.snapshots.draft(META), storage.snapshots.draft(META)
        abandoned.finish()
        draft.finish()
        with failing(os, "fsync"), pytest.raises(OSError, match="Input/output"):
            draft.keep()
        draft.keep()
        with failing(os, "fsync"):
            kept = draft.keep()
    with opened(directory) as storage:
        assert (list(directory.glob("snapshots/*")), list(storage.state())) == ([kept], [])


def test_a_key_is_forgotten_only_once_that_is_saved(tmp_path, synced):
    ring = KeyRing.open(tmp_path)
    old = ring.current
    ring.renew(None)
    with failing(os, "fsync"):
        ring.forget_all_but([old])
        with pytest.raises(OSError, match="Input/output"):
            ring.forget_all_but([])
    assert old in ring.ids
    ring.forget_all_but([])
    assert not ring.knows(old)
    assert KeyRing.open(tmp_path).ids == [ring.current]


@pytest.mark.parametrize(("disk", "step"), [(1, 4096), (50 << 20, 64 << 10), (1 << 40, 2 << 20)])
def test_the_reserve_is_a_limited_share_of_the_disk_and_moves_with_the_log(monkeypatch, disk, step):
    allocated, reserve = [], disk_reserve.Reserve(-1)
    monkeypatch.setattr(disk_reserve, "_MAX_BYTES", 32 << 20)
    monkeypatch.setattr(disk_reserve, "_fallocate", lambda *arguments: allocated.append(arguments[2:]))
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_blocks=disk, f_frsize=1))
    for size, steps in ((0, range(16)), (step - 1, []), (step, [16]), (100 * step + 1, range(100, 116))):
        allocated.clear()
        assert reserve.refill(size)
        assert allocated == [(number * step, step) for number in steps]


def test_a_new_segment_takes_over_the_reserve_before_its_first_record(directory, synced, monkeypatch):
    with opened(directory, segment_bytes=1) as storage:
        storage.persist(None, entry(1))
        monkeypatch.setattr(os, "truncate", lambda *_: synced.append("release"))
        monkeypatch.setattr(disk_reserve.Reserve, "refill", lambda *_: synced.append("refill"))
        synced.clear()
        storage.persist(None, entry(2))
    assert synced == ["release", ".log", "log", "refill", ".log", "refill"]


def test_new_files_keep_nothing_of_leftovers_with_their_names(directory):
    with opened(directory) as storage:
        for name in (f"log/{0:016x}.log", f"snapshots/{1:016x}-{1:016x}.snap.0.tmp"):
            (directory / name).write_bytes(b"leftover" * 100)
        storage.persist(None, [])
        storage.save_snapshot(META, [])
    assert [b"leftover" in file.read_bytes() for file in directory.glob("*/*")] == [False, False]


def test_a_segment_ends_when_it_has_reached_its_size(tmp_path, directory):
    with opened(tmp_path / "sample") as storage:
        storage.persist(None, [])
    with opened(directory, segment_bytes=next(tmp_path.glob("sample/log/*")).stat().st_size) as storage:
        for _ in range(2):
            storage.persist(None, [])
    assert len(list(directory.glob("log/*"))) == 2
