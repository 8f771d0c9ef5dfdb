"""Decides whether one state of a volume contains another. Shared by managers and workers. Pure.

Counters cannot decide that, because a restored machine counts the same numbers again. A volume therefore has a history
of branches with random ids, like the timelines of PostgreSQL. A restored machine begins a new branch.
"""

from flota.v1.types_pb2 import VolumeHistory
from flota.v1.volume_moves import MOVE_SERIALS
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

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


def lacks(home: MeasureVolumesResponse.Use, other: MeasureVolumesResponse.Use) -> bool:
    """Whether `other` is the same volume as `home`, and may have writes that `home` does not have."""
    if not (home.HasField("history") and other.HasField("history")) or home.created != other.created:
        return False
    if home.history.branches and other.history.branches:
        return not contains(home.history, head(other.history))
    # The data is from an earlier release, was never sent, or has no extended attributes.
    is_ordered = other.serial < MOVE_SERIALS or bool(other.history.branches)
    return is_ordered and other.epoch >= home.epoch and other.serial > home.serial


def needs_choice(home: MeasureVolumesResponse.Use, other: MeasureVolumesResponse.Use, chosen_epoch: int) -> bool:
    """Whether a user must choose between the two: `other` is later, complete, and was not given up."""
    is_old = other.epoch < chosen_epoch or is_forgotten(home.history, head(other.history))
    return lacks(home, other) and bool(other.serial) and not is_old
