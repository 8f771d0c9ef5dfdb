"""Computes membership changes (dissertation, 4.2 and 4.3), as pure functions over ConfState.

A single change is applied directly. Several changes at once pass through a joint configuration, which a second entry
ends. A voter that becomes a learner while still in the outgoing configuration waits in `learners_next`.
"""

import copy
from collections.abc import Iterable

from flota.v1.raft_pb2 import ConfChange, ConfState, Member

# The number of removed members that are remembered, so that they can be notified of their removal.
_REMEMBERED = 1000


class MembershipError(Exception):
    """A change that cannot be made from this configuration."""


def copy_of(conf: ConfState) -> ConfState:
    """Return a deep copy."""
    return copy.deepcopy(conf)


def is_joint(conf: ConfState) -> bool:
    """Whether the configuration is joint, that is, in transition between two sets of voters."""
    return len(conf.voters_outgoing) > 0


def member_ids(conf: ConfState) -> list[int]:
    """All voters and learners, in a fixed order."""
    return sorted({*conf.voters, *conf.voters_outgoing, *conf.learners, *conf.learners_next})


def may_vote(conf: ConfState, id: int) -> bool:
    """Whether `id` is a voter."""
    return id in conf.voters or id in conf.voters_outgoing


def find(conf: ConfState, raft_id: int) -> Member | None:
    """The member with this Raft id, if it belongs to the group."""
    return next((member for member in conf.members if member.raft_id == raft_id), None)


def apply_change(conf: ConfState, change: ConfChange) -> ConfState:
    """The configuration after a committed change. Raises MembershipError; deterministic."""
    if not change.changes:
        return leave_joint(conf)
    if is_joint(conf):
        raise MembershipError("the configuration is joint already: it must be left first")
    after = copy_of(conf)
    steps = list(change.changes)
    moving = [step for step in steps if step.type != ConfChange.TYPE_UPDATE]
    joint = len(moving) > 1
    if joint:
        after.voters_outgoing.extend(conf.voters)
        after.auto_leave = not change.explicit_leave
    for step in steps:
        _apply_step(after, step)
    if not after.voters:
        raise MembershipError("the last voter cannot be removed")
    return after


def apply_if_possible(conf: ConfState, change: ConfChange) -> ConfState:
    """Like `apply_change`, but an invalid change leaves the configuration unchanged, equally on every member."""
    try:
        return apply_change(conf, change)
    except MembershipError:
        return conf


def _apply_step(conf: ConfState, step: ConfChange.Change) -> None:
    id = step.member.raft_id
    if step.type == ConfChange.TYPE_UPDATE:
        for member in conf.members:
            if member.raft_id == id:
                member.CopyFrom(step.member)
        return
    if step.type != ConfChange.TYPE_REMOVE and id in conf.removed:
        raise MembershipError(f"member {id:x} was removed: it must join under a new id")
    _discard(conf.voters, id)
    _discard(conf.learners, id)
    _discard(conf.learners_next, id)
    if step.type == ConfChange.TYPE_ADD_VOTER:
        conf.voters.append(id)
    elif step.type == ConfChange.TYPE_ADD_LEARNER:
        (conf.learners_next if id in conf.voters_outgoing else conf.learners).append(id)
    if step.type == ConfChange.TYPE_REMOVE:
        conf.removed.append(id)
        del conf.removed[:-_REMEMBERED]
    else:
        _put_member(conf, step.member)
    _drop_non_members(conf)


def leave_joint(conf: ConfState) -> ConfState:
    """Drop the outgoing voters of a joint configuration. Raises MembershipError if it is not joint."""
    if not is_joint(conf):
        raise MembershipError("the configuration is not joint: there is nothing to leave")
    after = copy_of(conf)
    del after.voters_outgoing[:]
    after.learners.extend(after.learners_next)
    del after.learners_next[:]
    after.auto_leave = False
    _drop_non_members(after)
    return after


def _put_member(conf: ConfState, member: Member) -> None:
    if not member.node_id and not member.address:
        member = next((known for known in conf.members if known.raft_id == member.raft_id), member)
    kept = [known for known in conf.members if known.raft_id != member.raft_id]
    copied = copy.deepcopy(member)
    del conf.members[:]
    conf.members.extend([*kept, copied])


def _drop_non_members(conf: ConfState) -> None:
    inside = set(member_ids(conf))
    kept = [member for member in conf.members if member.raft_id in inside]
    del conf.members[:]
    conf.members.extend(kept)


def _discard(ids: Iterable[int], id: int) -> None:
    if id in ids:
        ids.remove(id)  # type: ignore[attr-defined]
