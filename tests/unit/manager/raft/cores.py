"""One Raft core, fed by hand."""

from flota.manager.raft.core import Config, Raft
from flota.manager.raft.log import RaftLog
from flota.v1.raft_pb2 import ConfChange, ConfState, Entry, Member, RaftMessage
from tests.unit.manager.raft.transcript import FixedTimeouts


def configuration(voters=(1, 2, 3), learners=()):
    members = [Member(raft_id=id, node_id=f"m{id}", address=f"m{id}:2377") for id in (*voters, *learners)]
    return ConfState(voters=voters, learners=learners, members=members)


def change(**steps):
    """Return a membership change, such as `change(add_voter=4, remove=2)`."""
    return ConfChange(
        changes=[
            ConfChange.Change(type=f"TYPE_{kind.upper()}", member=Member(raft_id=id)) for kind, id in steps.items()
        ]
    )


def follower(conf=None, **config):
    """Return member 1, whose election timeout is ten ticks."""
    return Raft(1, conf or configuration(), RaftLog(), random=FixedTimeouts(1), config=Config(**config))


def leader(conf=None, **config):
    """Return member 1 as the leader of term 1. All members have its first entry."""
    raft = follower(conf, **config)
    receive(raft, 2, "TIMEOUT_NOW")
    sent(raft)
    for id in raft.conf.voters[1:]:
        receive(raft, id, "VOTE_RESPONSE", term=1)
    replicate(raft)
    return raft


def receive(raft, sender, kind, **fields):
    raft.step(RaftMessage(type=f"TYPE_{kind}", to=raft.id, **{"from": sender}, **fields))


def tick(raft, count):
    for _ in range(count):
        raft.tick()


def sent(raft):
    """Write and apply everything, and return the messages to other members."""
    messages = []
    while ready := raft.ready():
        raft.advance(ready)
        messages += [*ready.messages, *ready.messages_after]
        for entry in ready.committed:
            if entry.type == Entry.TYPE_CONF_CHANGE:
                raft.apply_conf_change(entry)
            raft.applied(entry.index)
    return messages


def replicate(raft):
    """Let all members acknowledge the leader's log."""
    sent(raft)
    for id in set(raft.progress) - {raft.id}:
        receive(raft, id, "APPEND_RESPONSE", term=raft.term, index=raft.log.last_index)
    sent(raft)
