"""What the core does between `ready` and `advance`, and with extended timeouts."""

from flota.manager.raft.core import Role
from flota.v1.raft_pb2 import Entry, RaftMessage, SnapshotMeta
from tests.unit.manager.raft.cores import follower, receive


def test_entries_that_were_overwritten_during_their_write_do_not_become_stable():
    raft = follower(lease_ticks=8)
    receive(raft, 2, "APPEND", term=1, entries=[Entry(term=1, index=1)])
    writing = raft.ready()
    receive(raft, 3, "APPEND", term=2, entries=[Entry(term=2, index=1)])
    raft.advance(writing)
    assert raft.ready().entries == [Entry(term=2, index=1)]


def test_neither_a_membership_change_nor_a_snapshot_is_overtaken_during_a_write():
    raft = follower(lease_ticks=8)
    entries = [Entry(term=1, index=1), Entry(term=1, index=2, type=Entry.TYPE_CONF_CHANGE), Entry(term=1, index=3)]
    receive(raft, 2, "APPEND", term=1, entries=entries)
    assert raft.applicable() == []
    receive(raft, 2, "HEARTBEAT", term=1, commit=3, log_term=1)
    assert raft.applicable() == entries[:1]
    receive(raft, 2, "SNAPSHOT", term=1, snapshot=SnapshotMeta(index=9, term=1, conf_state=raft.conf))
    assert raft.applicable() == []


def test_a_pre_vote_is_granted_during_a_write_but_a_vote_is_not():
    raft = follower(lease_ticks=8)
    for _ in range(10):
        raft.tick()
    raft.ready()
    receive(raft, 2, "PRE_VOTE", term=1)
    receive(raft, 2, "VOTE", term=1)
    assert [message.type for message in raft.urgent()] == [RaftMessage.TYPE_PRE_VOTE_RESPONSE]
    assert [message.type for message in raft.ready().messages_after] == [RaftMessage.TYPE_VOTE_RESPONSE]


def test_a_leader_with_an_extended_timeout_ignores_candidates_but_has_no_longer_lease():
    raft = follower(lease_ticks=8)
    receive(raft, 2, "TIMEOUT_NOW")
    raft.advance(raft.ready())
    receive(raft, 2, "VOTE_RESPONSE", term=1)
    raft.lag_ticks = raft.write_ticks = 40
    receive(raft, 2, "HEARTBEAT_RESPONSE", term=1, context=raft.begin_round().to_bytes(8))
    assert raft.has_lease
    raft.clock = 8
    assert not raft.has_lease
    for _ in range(30):
        raft.tick()
    receive(raft, 3, "VOTE", term=2, index=1, log_term=1)
    assert raft.role is Role.LEADER
