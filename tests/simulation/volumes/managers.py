"""Raft members that only supply a membership, for tests of leases."""

from flota.manager.raft.core import Raft
from flota.manager.raft.log import RaftLog
from flota.manager.volumes.leases.extensions import LeaseExtensions
from flota.v1.raft_pb2 import ConfState, Member, SnapshotMeta


def member(raft_id, voters):
    conf = ConfState(voters=voters, members=[Member(raft_id=voter) for voter in voters])
    return Raft(raft_id, conf, RaftLog(SnapshotMeta(), [], 0))


def only_manager(store):
    raft = member(1, [1])
    return LeaseExtensions(store, lambda: raft, ask=None)
