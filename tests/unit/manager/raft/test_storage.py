"""Recovery of a Raft directory after crashes and failed writes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.manager.raft import snapshots
from flota.manager.raft.interface import StorageCorrupt
from flota.manager.raft.snapshots import SnapshotDraft
from flota.manager.raft.storage import Loaded, Storage
from flota.v1.raft_pb2 import ConfState, Entry, HardState, SnapshotMeta


def entries(first: int, last: int, term: int) -> list[Entry]:
    return [Entry(term=term, index=index, data=b"%d" % index) for index in range(first, last + 1)]


def meta(index: int, term: int = 3) -> SnapshotMeta:
    return SnapshotMeta(index=index, term=term, conf_state=ConfState(voters=[1, 2, 3]))


def draft(storage: Storage, of: SnapshotMeta) -> SnapshotDraft:
    made = storage.snapshots.draft(of)
    made.write(b"state at %d" % of.index)
    made.finish()
    return made


def opened(directory: Path) -> Loaded:
    storage, loaded = Storage.open(directory)
    storage.close()
    return loaded


def cut_short(directory: Path, last: int) -> None:
    """Simulate a follower that crashes after storing a leader's snapshot at index 100, but before logging that it did.

    Its entries from index 41 on are uncommitted: it wrote them as an isolated leader in term 2.
    """
    storage, _ = Storage.open(directory)
    storage.persist(HardState(term=1), entries(1, 40, term=1))
    storage.persist(HardState(term=2, voted_for=1, commit=40), entries(41, last, term=2))
    storage.keep_snapshot(draft(storage, meta(100)))
    storage.close()


@pytest.mark.parametrize("last", [50, 100, 120])
@pytest.mark.parametrize("said_first", [False, True])
def test_a_snapshot_stored_just_before_a_crash_permanently_replaces_the_log(
    tmp_path: Path, last: int, said_first: bool
) -> None:
    cut_short(tmp_path, last)
    storage, loaded = Storage.open(tmp_path)
    assert (loaded.snapshot.index, loaded.entries) == (100, [])
    assert (loaded.hard_state.term, loaded.hard_state.commit) == (3, 100)
    if said_first:
        # The first record after the restart need not contain entries.
        storage.persist(HardState(term=4, voted_for=2, commit=100), [])
    storage.persist(None, entries(101, 102, term=4))
    storage.close()
    for _ in range(2):
        loaded = opened(tmp_path)
        assert [(entry.index, entry.term) for entry in loaded.entries] == [(101, 4), (102, 4)]


def first_release(storage: Storage) -> None:
    """Behave like the first release, which did not record on disk that a snapshot had replaced the log."""
    storage._restored = 0


@pytest.mark.parametrize("last", [50, 100, 120])
@pytest.mark.parametrize(
    "write",
    [
        lambda storage: storage.persist(HardState(term=3, commit=100), entries(101, 102, term=3)),
        lambda storage: storage.persist(None, entries(101, 102, term=3)),
        lambda storage: (
            storage.persist(HardState(term=4, voted_for=2, commit=100), []),
            storage.persist(None, entries(101, 102, term=4)),
        ),
    ],
    ids=["commit", "entries", "vote"],
)
def test_a_first_release_log_that_continues_after_an_unlogged_snapshot_loads_completely(
    tmp_path: Path, last: int, write: Callable[[Storage], object]
) -> None:
    cut_short(tmp_path, last)
    storage, _ = Storage.open(tmp_path)
    first_release(storage)
    write(storage)
    storage.close()
    assert [entry.index for entry in opened(tmp_path).entries] == [101, 102]
    # The log also stays readable after later snapshots.
    storage, loaded = Storage.open(tmp_path)
    storage.persist(None, entries(103, 130, term=loaded.entries[-1].term))
    storage.save_snapshot(meta(125, loaded.entries[-1].term), [b"newer state"])
    storage.close()
    loaded = opened(tmp_path)
    assert loaded.snapshot.index == 125
    assert [entry.index for entry in loaded.entries] == list(range(101, 131))


def test_a_gap_in_the_entries_after_the_snapshot_is_corruption(tmp_path: Path) -> None:
    storage, _ = Storage.open(tmp_path)
    storage.save_snapshot(meta(10), [b"state"])
    storage.persist(HardState(term=3, commit=10), entries(11, 12, term=3))
    storage.persist(None, entries(14, 15, term=3))
    storage.close()
    with pytest.raises(StorageCorrupt, match="entries 13 to 13 are missing"):
        Storage.open(tmp_path)


def log_of(directory: Path, last: int, term: int = 1) -> Path:
    """Write a log with one equally long record per entry, and return its file."""
    storage, _ = Storage.open(directory)
    for index in range(1, last + 1):
        storage.persist(HardState(term=term), [Entry(term=term, index=index, data=bytes(1000))])
    storage.close()
    return next((directory / "log").glob("*.log"))


@pytest.mark.parametrize("kept", [1, 4])
def test_stale_blocks_of_a_deleted_log_are_not_corruption(tmp_path: Path, kept: int) -> None:
    """A failed write can extend a file without writing data. ext4 then exposes the blocks' previous content."""
    stale = log_of(tmp_path / "deleted", 9).read_bytes()
    file = log_of(tmp_path / "own", kept)
    file.write_bytes(file.read_bytes() + stale[file.stat().st_size :])
    for _ in range(2):
        assert [entry.index for entry in opened(tmp_path / "own").entries] == list(range(1, kept + 1))


def test_a_repeated_record_at_the_end_is_not_corruption(tmp_path: Path) -> None:
    file = log_of(tmp_path, 4)
    data = file.read_bytes()
    file.write_bytes(data + data[data.rindex(b"FLRG") :])
    assert [entry.index for entry in opened(tmp_path).entries] == [1, 2, 3, 4]


def test_an_unreadable_record_in_the_middle_is_corruption(tmp_path: Path) -> None:
    file = log_of(tmp_path, 4)
    data = bytearray(file.read_bytes())
    data[-2500] ^= 1
    file.write_bytes(data)
    with pytest.raises(StorageCorrupt, match="record 2 is not readable"):
        Storage.open(tmp_path)


def fails_once(patch: pytest.MonkeyPatch, where: object, name: str) -> None:
    """Make the next call of `where.name` raise EIO without any other effect."""
    real = getattr(where, name)

    def fails(*_: object, **__: object) -> None:
        patch.setattr(where, name, real)
        raise OSError(5, "Input/output error")

    patch.setattr(where, name, fails)


@pytest.mark.parametrize(("where", "name"), [(Path, "unlink"), (snapshots, "sync_directory"), (Path, "replace")])
def test_keep_snapshot_can_be_retried_after_an_io_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: object, name: str
) -> None:
    storage, _ = Storage.open(tmp_path)
    storage.save_snapshot(meta(5), [b"older state"])
    made = draft(storage, meta(100))
    fails_once(monkeypatch, where, name)
    with pytest.raises(OSError, match="Input/output"):
        storage.keep_snapshot(made)
    storage.keep_snapshot(made)
    storage.keep_snapshot(made)
    assert b"".join(storage.state()) == b"state at 100"
    assert len(list((tmp_path / "snapshots").iterdir())) == 1
    storage.close()


def test_a_failed_rewrite_of_a_snapshot_does_not_lose_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage, _ = Storage.open(tmp_path)
    storage.save_snapshot(meta(5), [b"state"])
    # The same snapshot is rewritten after a key rotation if no entries were added.
    fails_once(monkeypatch, snapshots, "sync_directory")
    with pytest.raises(OSError, match="Input/output"):
        storage.save_snapshot(meta(5), [b"state"])
    assert b"".join(storage.state()) == b"state"
    storage.close()
    assert opened(tmp_path).snapshot.index == 5


def test_a_segment_that_could_not_be_removed_leaves_no_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage, _ = Storage.open(tmp_path, segment_bytes=1)
    for index in range(1, 6):
        storage.persist(HardState(term=3, commit=index), entries(index, index, term=3))
    storage.save_snapshot(meta(3), [b"state"])
    fails_once(monkeypatch, Path, "unlink")
    with pytest.raises(OSError, match="Input/output"):
        storage.release(3)
    storage.release(3)
    assert len(list((tmp_path / "log").iterdir())) == 2
    storage.close()
    assert [entry.index for entry in opened(tmp_path).entries] == [4, 5]


@pytest.mark.parametrize(
    ("snapshot", "records", "expected"),
    [
        (0, [(1, 5, 1), (5, 5, 2)], [(1, 4, 1), (5, 5, 2)]),
        (2, [(3, 6, 3), (5, 5, 4)], [(3, 4, 3), (5, 5, 4)]),
        (2, [(4, 6, 3), (3, 3, 4)], [(3, 3, 4)]),
        (2, [(3, 6, 4), (3, 3, 5)], [(3, 3, 5)]),
        (3, [(2, 3, 3), (4, 4, 3)], [(2, 4, 3)]),
        (3, [(3, 4, 2)], []),
        (3, [(1, 2, 3)], []),
        (3, [(1, 2, 1), (4, 4, 3)], [(4, 4, 3)]),
        (3, [(3, 4, 2), (4, 4, 3)], [(4, 4, 3)]),
        (3, [(1, 3, 2), (4, 4, 2)], []),
        (4, [(1, 2, 1), (4, 5, 3)], [(4, 5, 3)]),
        (4, [(1, 2, 1), (3, 5, 3)], [(1, 2, 1), (3, 5, 3)]),
    ],
)
def test_later_records_and_the_snapshot_replace_the_entries_that_they_contradict(tmp_path, snapshot, records, expected):
    """Each record is the first index, the last index and the term of its entries. The snapshot has term 3."""
    storage, _ = Storage.open(tmp_path)
    for record in records:
        storage.persist(None, entries(*record))
    if snapshot:
        storage.save_snapshot(meta(snapshot), [])
    storage.close()
    assert opened(tmp_path).entries == [entry for record in expected for entry in entries(*record)]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_segment_is_kept_while_any_of_its_records_reaches_beyond_the_snapshot(tmp_path, restarts):
    storage, _ = Storage.open(tmp_path)
    storage.persist(HardState(term=3, voted_for=2, commit=9), entries(1, 5, 2))
    storage.persist(None, entries(2, 3, 3))
    storage.save_snapshot(meta(2), [])
    if restarts:
        storage.close()
        storage, _ = Storage.open(tmp_path)
        storage.release(9)
    storage.renew_keys(None)
    storage.release(4)
    storage.close()
    assert opened(tmp_path).hard_state == HardState(term=3, voted_for=2, commit=3)


def test_only_the_first_record_after_a_snapshot_voids_the_log(tmp_path):
    cut_short(tmp_path, 50)
    storage, _ = Storage.open(tmp_path)
    for index in (101, 102):
        storage.persist(None, entries(index, index, 3))
    storage.close()
    loaded = opened(tmp_path)
    assert (loaded.entries, loaded.ambiguous) == (entries(101, 102, 3), False)
