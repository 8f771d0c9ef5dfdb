"""The log's segment files: rotation, release, damage, and the space that they reserve."""

import ctypes
import errno
from contextlib import closing, suppress
from io import BytesIO
from pathlib import Path

import pytest

from flota.manager.raft import bootstrap, disk_reserve
from flota.manager.raft.interface import StorageCorrupt
from flota.manager.raft.segment import decode_record, encode_record, read_record
from flota.manager.raft.storage import Loaded, Storage
from flota.v1.raft_pb2 import Entry, HardState, Member, SnapshotMeta
from tests.unit.manager.raft.cores import change, configuration
from tests.unit.manager.raft.machines import Register


def opened(directory, segment_bytes=1):
    """Open the storage. By default, each record gets a segment of its own."""
    return closing(Storage.open(directory, segment_bytes=segment_bytes)[0])


def append(storage, *indexes):
    for index in indexes:
        storage.persist(None, [Entry(index=index, term=1, data=b"value")])


def load(directory):
    storage, loaded = Storage.open(directory)
    storage.close()
    return loaded


def indexes(directory):
    return [entry.index for entry in load(directory).entries]


def segments(directory):
    return sorted(directory.glob("log/*.log"))


def test_released_segments_take_neither_later_entries_nor_the_vote_with_them(tmp_path):
    with opened(tmp_path) as storage:
        storage.persist(HardState(term=3, voted_for=2), [])
        append(storage, 1, 2, 3)
        storage.save_snapshot(SnapshotMeta(index=1, term=1), [])
        storage.release(1)
    assert len(segments(tmp_path)) == 2
    assert indexes(tmp_path) == [2, 3]
    assert load(tmp_path).hard_state == HardState(term=3, voted_for=2, commit=1)


@pytest.mark.parametrize(("position", "reason"), [(0, "entries 1 to 1 are missing"), (1, "record 2 is missing")])
def test_a_deleted_segment_is_corruption(tmp_path, position, reason):
    with opened(tmp_path) as storage:
        append(storage, 1, 2, 3)
    segments(tmp_path)[position].unlink()
    with pytest.raises(StorageCorrupt, match=reason):
        load(tmp_path)


@pytest.mark.parametrize("kept_bytes", [0, 10, 30, -9])
def test_a_torn_last_segment_loses_only_its_record_and_the_log_continues(tmp_path, kept_bytes):
    with opened(tmp_path) as storage:
        append(storage, 1, 2)
    last = segments(tmp_path)[-1]
    last.write_bytes(last.read_bytes()[:kept_bytes])
    assert indexes(tmp_path) == [1]
    if kept_bytes < 0:
        assert decode_record(memoryview(last.read_bytes()), 0)[2] == last.stat().st_size
    else:
        assert not last.exists()
    with opened(tmp_path) as storage:
        append(storage, 2, 3)
    assert indexes(tmp_path) == [1, 2, 3]


@pytest.mark.parametrize("position", [0, 4, 8, 16, 24], ids=["magic", "length", "number", "checksum", "payload"])
def test_a_changed_byte_invalidates_a_record(position):
    record = bytearray(encode_record(7, b"payload"))
    assert decode_record(memoryview(record), 0) == (7, b"payload", len(record))
    record[position] ^= 1
    assert decode_record(memoryview(record), 0) is None


def test_a_segment_of_another_directory_is_reported(tmp_path):
    with opened(tmp_path) as storage:
        append(storage, 1)
    (tmp_path / "keys.json").unlink()
    with pytest.raises(StorageCorrupt, match="is not known here"):
        load(tmp_path)


def test_a_segment_of_a_later_format_is_refused(tmp_path):
    with opened(tmp_path) as storage, pytest.MonkeyPatch.context() as patch:
        patch.setattr("flota.manager.raft.segment.VERSION", 2)
        append(storage, 1)
    with pytest.raises(StorageCorrupt, match="format"):
        load(tmp_path)


def test_only_a_directory_with_a_saved_member_belongs_to_one(tmp_path):
    with opened(tmp_path) as storage:
        assert not Storage.is_of_a_member(tmp_path)
        storage.save_member(Member(raft_id=1))
    assert Storage.is_of_a_member(tmp_path)


def test_an_old_key_is_kept_until_no_segment_and_no_snapshot_uses_it(tmp_path):
    with opened(tmp_path, 1 << 20) as storage:
        append(storage, 1)
        storage.save_snapshot(SnapshotMeta(index=1, term=1), [])
        storage.renew_keys(None)
        assert not storage.newest_snapshot_is_current()
        storage.save_snapshot(SnapshotMeta(index=1, term=1), [])
        assert storage.newest_snapshot_is_current()
        assert not storage.forget_old_keys()
        storage.release(1)
        assert storage.forget_old_keys()


@pytest.mark.parametrize(("code", "is_full"), [(errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EOPNOTSUPP, False)])
def test_on_a_full_disk_the_log_stays_in_the_segment_with_the_reserve(tmp_path, code, is_full, monkeypatch):
    def refuse(*_):
        ctypes.set_errno(code)
        return -1

    with opened(tmp_path) as storage:
        storage.refill_reserve()
        monkeypatch.setattr(disk_reserve, "_fallocate", refuse)
        append(storage, 1, 2)
        assert storage.is_on_reserve == is_full
        assert len(segments(tmp_path)) == (1 if is_full else 2)
        monkeypatch.setattr(disk_reserve, "_fallocate", lambda *_: 0)
        storage.refill_reserve()
        assert not storage.is_on_reserve


def test_a_forced_new_cluster_keeps_every_entry_and_removes_every_other_member(tmp_path):
    state = Register()
    state.apply(1, b"in the snapshot")
    snapshot = SnapshotMeta(index=1, term=1, conf_state=configuration())
    entries = [
        Entry(index=1, term=1, data=b"in the snapshot"),
        Entry(index=2, term=2),
        Entry(index=3, term=2, type=Entry.TYPE_CONF_CHANGE, data=change(add_learner=4).SerializeToString()),
        Entry(index=4, term=2, data=b"not committed"),
    ]
    recovered = Register()
    with opened(tmp_path) as storage:
        storage.save_snapshot(snapshot, state.snapshot()())
        bootstrap.force_new_cluster(storage, Member(raft_id=1), recovered, Loaded(HardState(), snapshot, entries))
    assert recovered.values == [b"in the snapshot", b"not committed"]
    loaded = load(tmp_path)
    assert (loaded.snapshot.conf_state.voters, loaded.snapshot.conf_state.removed) == ([1], [2, 3, 4])
    assert loaded.hard_state == HardState(term=3, commit=4)


def test_a_closed_storage_leaves_no_file_open(tmp_path):
    with opened(tmp_path) as storage:
        append(storage, 1, 2)
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            assert not link.readlink().is_relative_to(tmp_path)


def test_the_current_key_is_kept_although_no_file_uses_it(tmp_path):
    with opened(tmp_path) as storage:
        storage.forget_old_keys()
        append(storage, 1)
    assert indexes(tmp_path) == [1]


@pytest.mark.parametrize("payload", [b"", b"odd", b"aligned!"])
def test_a_record_is_read_only_if_it_is_complete(payload):
    record = encode_record(7, payload)
    assert read_record(BytesIO(record), len(record)) == (7, payload, len(record))
    for length in range(24 + len(payload)):
        assert decode_record(memoryview(record + record[:length]), len(record)) is None
        assert read_record(BytesIO(record), length) is read_record(BytesIO(record[:length]), length) is None


def test_a_record_is_sealed_to_its_position_in_the_log(tmp_path):
    with opened(tmp_path) as storage:
        append(storage, 1)
    data = segments(tmp_path)[0].read_bytes()
    _, payload, _ = decode_record(memoryview(data), data.rindex(b"FLRG"))
    assert b"value" in storage.keys.unseal(storage.keys.current, bytes(payload), b"log\0\0\0\0\0\0\0\1")


def test_a_new_group_and_a_forced_one_load_as_they_were_started(tmp_path):
    member, started = Member(raft_id=1), Loaded()
    with opened(tmp_path) as storage:
        bootstrap.bootstrap(storage, member, Register(), started, 5)
    assert load(tmp_path) == started
    started.hard_state.term, started.entries = 7, [Entry(index=6, term=2)]
    with opened(tmp_path) as storage:
        bootstrap.force_new_cluster(storage, member, Register(), started)
    assert load(tmp_path) == started
    assert started.hard_state == HardState(term=8, commit=6)


@pytest.mark.parametrize("damage", ["last record lost", "changed byte", "repeated record"])
def test_a_damaged_snapshot_is_reported_and_never_read_in_part(tmp_path, damage):
    with opened(tmp_path) as storage:
        path = storage.snapshots.save(SnapshotMeta(index=1, term=1), [b"state"])
        data = path.read_bytes()
        head = data[: data.rindex(b"FLRG")]
        tails = {"last record lost": b"", "changed byte": b"X" + data[len(head) + 1 :], "repeated record": head}
        path.write_bytes(head + tails[damage])
        with pytest.raises(StorageCorrupt, match="is damaged;" if tails[damage] else "was altered;"):
            list(storage.state())


def test_the_header_of_an_older_segment_does_not_begin_a_new_one(tmp_path):
    """After a power loss, a new file may have the blocks of a deleted one."""
    with opened(tmp_path) as storage:
        append(storage, 1, 2)
    first, last = segments(tmp_path)
    last.write_bytes(first.read_bytes())
    assert (indexes(tmp_path), segments(tmp_path)) == ([1], [first])
