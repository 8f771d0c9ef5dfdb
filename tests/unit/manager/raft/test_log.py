import pytest

from flota.manager.raft.log import Compacted, RaftLog
from flota.v1.raft_pb2 import Entry, SnapshotMeta


@pytest.fixture
def log():
    """A log as it is loaded from disk: entries 3 to 6, of which a snapshot covers two."""
    entries = [Entry(index=index, term=index // 2, data=bytes(68)) for index in range(3, 7)]
    return RaftLog(SnapshotMeta(index=4, term=2), entries)


def test_the_term_before_the_first_entry_is_known_only_after_compaction(log):
    assert [log.term(index) for index in range(1, 8)] == [None, None, 1, 2, 2, 3, None]
    log.compact(3)
    log.compact(2)
    assert [log.term(index) for index in range(2, 5)] == [None, 1, 2]
    with pytest.raises(Compacted):
        log.slice(3, 6)


@pytest.mark.parametrize(("index", "term"), [(0, 0), (4, 2)])
def test_the_term_of_a_snapshot_stays_known_after_the_next_snapshot(index, term):
    log = RaftLog(SnapshotMeta(index=index, term=term), [Entry(index=index + 1, term=3)])
    log.took_snapshot(SnapshotMeta(index=index + 1, term=3))
    assert log.term(index) == term


@pytest.mark.parametrize(("max_bytes", "count"), [(None, 4), (1, 1), (199, 1), (200, 2)])
def test_a_slice_keeps_to_its_size_but_has_at_least_one_entry(log, max_bytes, count):
    assert len(log.slice(3, 6, max_bytes)) == count


@pytest.mark.parametrize(("max_bytes", "index"), [(0, 6), (136, 4), (1000, 2)])
def test_compaction_keeps_the_newest_entries_that_fit(log, max_bytes, index):
    assert log.index_before_last(max_bytes, 6) == index


def test_the_newest_term_starts_follow_appends_truncations_and_snapshots(log):
    def starts():
        return [(start.index, start.term) for start in log.term_starts]

    log.append([Entry(index=7, term=3), Entry(index=8, term=4), Entry(index=9, term=5)])
    log.append([Entry(index=9, term=6)])
    assert (starts(), log.stable) == ([(6, 3), (8, 4), (9, 6)], 6)
    log.restore(SnapshotMeta(index=20, term=7, term_starts=[{"index": 15, "term": 7}]))
    assert starts() == [(15, 7)]
    log.append([Entry(index=index, term=index) for index in range(21, 121)])
    assert (starts()[0], len(starts())) == ((21, 21), 100)


@pytest.mark.parametrize("index", [4, 8])
def test_an_append_neither_replaces_a_committed_entry_nor_leaves_a_gap(log, index):
    with pytest.raises(AssertionError):
        log.append([Entry(index=index, term=9)])


@pytest.mark.parametrize(("index", "term", "found"), [(9, 9, 6), (4, 9, 4), (6, 2, 5), (6, 0, 2)])
def test_the_search_for_a_common_entry_stays_within_the_log(log, index, term, found):
    assert log.find_conflict_by_term(index, term) == found


def test_a_log_that_begins_at_its_snapshot_keeps_its_commit_index_and_term_starts():
    snapshot = SnapshotMeta(index=4, term=2, term_starts=[{"index": 4, "term": 2}])
    log = RaftLog(snapshot, [Entry(index=index, term=2) for index in (4, 5, 6)], commit=5)
    assert (log.committed, log.term_starts) == (5, list(snapshot.term_starts))
