"""The history of a volume, by which states.py compares its states. Shared by managers and workers. Pure.

Counters cannot order them, because a restored machine counts the same numbers again. A volume therefore has a history
of branches with random ids, like the timelines of PostgreSQL. A restored machine begins a new branch.
"""

import zlib

from flota.v1.types_pb2 import VolumeHistory

# On ext4, all extended attributes of a file must fit in one block, which may have only 1 KiB.
MAX_BRANCHES = 32


def head(history: VolumeHistory) -> VolumeHistory.Branch:
    """Return the last branch, which identifies the current state. It is empty if the history is."""
    return history.branches[-1] if history.branches else VolumeHistory.Branch()


def advanced(history: VolumeHistory, branch_id: int) -> VolumeHistory:
    """Return the history with one more state, which continues the last branch or begins a new one."""
    earlier = [branch for branch in history.branches if branch.id != branch_id]
    last = VolumeHistory.Branch(id=branch_id, count=head(history).count + 1)
    return VolumeHistory(branches=[*earlier, last][-MAX_BRANCHES:])


def contains(history: VolumeHistory, state: VolumeHistory.Branch) -> bool:
    """Whether the history has passed through the state."""
    return any(branch.id == state.id and branch.count >= state.count for branch in history.branches)


def is_forgotten(history: VolumeHistory, state: VolumeHistory.Branch) -> bool:
    """Whether the state may belong to a branch that the history no longer lists."""
    return len(history.branches) == MAX_BRANCHES and state.count < history.branches[0].count


def are_related(history: VolumeHistory, other: VolumeHistory) -> bool:
    """Whether two histories have a branch in common."""
    return not {branch.id for branch in history.branches}.isdisjoint(branch.id for branch in other.branches)


def beginning(epoch: int, serial: int) -> VolumeHistory:
    """Return the history of a directory that has only counters. Its restored snapshot gets the same one."""
    return VolumeHistory(branches=[VolumeHistory.Branch(id=zlib.crc32(f"{epoch}.{serial}".encode()))])


def merged(history: VolumeHistory, other: VolumeHistory, branch_id: int) -> VolumeHistory:
    """Return a history that has passed through the states of both, and goes on with a new branch."""
    by_count = sorted([*history.branches, *other.branches], key=lambda branch: branch.count)
    longest = {branch.id: branch for branch in by_count}
    return advanced(VolumeHistory(branches=sorted(longest.values(), key=lambda branch: branch.count)), branch_id)
