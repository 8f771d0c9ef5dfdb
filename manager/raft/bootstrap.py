"""Starts a Raft group: bootstraps it with its first member, or recovers it by force from one surviving member.

Both write a snapshot that holds the configuration, so that joining members also start from it. The functions block.
"""

from flota.manager.raft import membership
from flota.manager.raft.interface import MembershipRefused, StateMachine
from flota.manager.raft.log import RaftLog
from flota.manager.raft.storage import Loaded, Storage
from flota.v1.raft_pb2 import ConfChange, ConfState, Entry, HardState, Member, SnapshotMeta


def bootstrap(storage: Storage, member: Member, state_machine: StateMachine, loaded: Loaded, first_index: int) -> None:
    """Bootstrap a group of one: write a snapshot that holds the first configuration."""
    conf = ConfState(voters=[member.raft_id], members=[member])
    loaded.snapshot = SnapshotMeta(index=first_index, term=1, conf_state=conf)
    loaded.hard_state = HardState(term=1, commit=first_index)
    storage.save_snapshot(loaded.snapshot, state_machine.snapshot()())
    storage.persist(loaded.hard_state, [])


def force_new_cluster(storage: Storage, member: Member, state_machine: StateMachine, loaded: Loaded) -> None:
    """Make this member the only one. All its entries are kept, including any that were never acknowledged."""
    if not loaded.snapshot.index:
        raise MembershipRefused("this manager has not received the swarm's state yet: use another manager")
    term_starts = RaftLog(loaded.snapshot, loaded.entries).term_starts
    state_machine.restore(storage.state(), loaded.snapshot.index)
    conf = membership.copy_of(loaded.snapshot.conf_state)
    index, term = loaded.snapshot.index, loaded.snapshot.term
    for entry in loaded.entries:
        if entry.index <= loaded.snapshot.index:
            continue
        index, term = entry.index, entry.term
        if entry.type == Entry.TYPE_CONF_CHANGE:
            conf = membership.apply_if_possible(conf, ConfChange.FromString(entry.data))
        elif entry.data:
            state_machine.apply(entry.index, entry.data)
    others = [id for id in membership.member_ids(conf) if id != member.raft_id]
    alone = ConfState(voters=[member.raft_id], members=[member], removed=[*conf.removed, *others])
    loaded.hard_state = HardState(term=max(loaded.hard_state.term, term) + 1, commit=index)
    loaded.snapshot = SnapshotMeta(index=index, term=term, conf_state=alone, term_starts=term_starts)
    loaded.entries = []
    storage.save_snapshot(loaded.snapshot, state_machine.snapshot()())
    storage.persist(loaded.hard_state, [], restored=index)
