"""The rules that compare two members, and the log that is set aside."""

from contextlib import closing
from pathlib import Path

import pytest

from flota.manager.raft.encryption import KeyRing, new_key
from flota.manager.raft.history import conflict
from flota.manager.raft.set_aside import SUCCESSOR
from flota.manager.raft.state_check import StateCheck
from flota.manager.raft.storage import Storage
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Node
from flota.v1.raft_pb2 import Entry, HardState, Member, MemberHistory, StateHash, TermStart
from tests.unit.manager.raft.cores import follower


def history(term, commit, *starts):
    return MemberHistory(term=term, commit=commit, term_starts=starts)


SECOND, THIRD, FOURTH = (TermStart(index=index, term=term) for index, term in ((2, 2), (10, 3), (12, 4)))
PAIRS = {
    "lagging": (history(2, 5, SECOND), history(3, 20, SECOND, THIRD), False),
    "deposed before its first commit": (history(3, 9, SECOND, THIRD), history(4, 20, SECOND, FOURTH), False),
    "compacted by an earlier release": (history(4, 20, FOURTH), history(4, 20, SECOND, THIRD, FOURTH), False),
    "an empty log": (MemberHistory(), history(2, 5, SECOND), False),
    "a leader without committed entries": (history(2, 10, SECOND), history(3, 9, SECOND, THIRD), True),
    "both have committed": (history(9, 10, SECOND), history(3, 10, SECOND, THIRD), True),
    "two leaders of a term": (history(2, 1, SECOND), history(2, 1, TermStart(index=2, term=2, incarnation=7)), True),
}


@pytest.mark.parametrize(("first", "second", "expected"), PAIRS.values(), ids=PAIRS)
def test_logs_conflict_only_if_raft_cannot_have_produced_both(first, second, expected):
    assert conflict(first, second) == conflict(second, first) == expected


@pytest.mark.parametrize(("index", "encoding", "differs"), [(5, "a", True), (6, "a", False), (5, "b", False)])
def test_only_hashes_of_one_index_and_release_are_compared(index, encoding, differs):
    check = StateCheck(follower(), Store())
    check.own = StateHash(index=5, digest=b"x", encoding="a")
    check.compare(2, StateHash(index=index, digest=b"y", encoding=encoding))
    assert check.differs(2) == differs


async def test_a_stores_hash_survives_a_snapshot_and_covers_the_contents():
    store, restored, node = Store(), Store(), Node(id="a")
    LocalProposer(store)
    node.spec.annotations.labels.update({str(number): "" for number in range(50)})
    await store.update(lambda tx: tx.create(node))
    restored.restore(store.snapshot()())
    assert restored.hasher()() == store.hasher()()
    restored.nodes.get("a").spec.annotations.labels["1"] = "changed"
    assert restored.hasher()() != store.hasher()()


@pytest.mark.parametrize("interrupted_at", ["log", "snapshots", "setting-aside"])
def test_a_log_is_set_aside_despite_an_interruption_and_follows_autolock(tmp_path, monkeypatch, interrupted_at):
    entries, rename, key = [Entry(index=1, term=1, data=b"kept")], Path.rename, new_key()
    with closing(Storage.open(tmp_path)[0]) as storage:
        storage.save_member(Member(raft_id=1))
        storage.persist(HardState(term=1), entries)
        storage.save_member(Member(raft_id=2), SUCCESSOR)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda path, to: rename(path, to / "x/y" if path.name == interrupted_at else to))
        with pytest.raises(FileNotFoundError):
            Storage.open(tmp_path)
    storage, loaded = Storage.open(tmp_path)
    with closing(storage):
        assert (storage.member().raft_id, loaded.entries) == (2, [])
        storage.renew_keys(key)
    assert KeyRing.is_locked(tmp_path / "set-aside-1")
    storage, loaded = Storage.open(tmp_path / "set-aside-1", [key])
    with closing(storage):
        assert (storage.member().raft_id, loaded.entries) == (1, entries)


def test_compaction_hides_no_conflict_and_an_uncommitted_term_is_none():
    for first, second, expected in (
        (history(4, 20, FOURTH), history(3, 20, SECOND, THIRD), True),
        (history(9, 20, SECOND, FOURTH), history(3, 9, SECOND, THIRD), False),
        (history(9, 9, SECOND), history(3, 9, SECOND, THIRD), False),
        (history(3, 10, SECOND), history(3, 9, SECOND, THIRD), True),
    ):
        assert conflict(first, second) == conflict(second, first) == expected


def test_a_first_entry_that_was_never_committed_is_no_conflict_with_an_older_leader():
    replaced, committed = history(9, 9, SECOND, THIRD), history(4, 20, SECOND, FOURTH)
    assert not conflict(replaced, committed)
