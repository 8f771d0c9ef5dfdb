"""Recognizes the backups of the swarm that were made after the snapshot from which the managers were restored.

Each backup is a state in a history like that of a volume (flota/specs/volumes/history.py). The history is in the store,
so it goes back in time with the managers.
"""

import secrets

from flota.specs.volumes.history import advanced, contains, head
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.types_pb2 import VolumeHistory


class SwarmBranches:
    """The branches that this process has begun. It continues no others."""

    def __init__(self) -> None:
        self._heads: dict[str, VolumeHistory.Branch] = {}

    def advance(self, status: BackupStatus, now: float) -> None:
        """Add the state of the next backup to `status`."""
        if not status.history.branches:
            # Counting from the time puts the backups of an earlier history before this one's beginning.
            status.history.branches.add(count=int(now))
        last = head(status.history)
        branch_id = last.id if self._heads.get(status.id) == last else secrets.randbits(48)
        history = advanced(status.history, branch_id)
        status.history.CopyFrom(history)
        self._heads[status.id] = head(history)


def lacks(history: VolumeHistory, backup: BackupSnapshot) -> bool:
    """Whether the backup was made since the history began, but is not a part of it."""
    state = VolumeHistory.Branch(id=backup.branch_id, count=backup.branch_count)
    return bool(history.branches) and state.count > history.branches[0].count and not contains(history, state)
