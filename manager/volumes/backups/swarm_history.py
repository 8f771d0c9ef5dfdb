"""Recognizes the backups of the swarm that were made after the snapshot from which the managers were restored.

Each backup is a state in a history like that of a volume (flota/specs/volumes/history.py). The history is in the store,
so it goes back in time with the managers.
"""

import secrets

from flota.manager.store import ReadTables
from flota.specs.volumes.backup_states import of_backup
from flota.specs.volumes.history import advanced, head
from flota.specs.volumes.states import State, compare
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.types_pb2 import VolumeHistory


class SwarmBranches:
    """The branches that this process has begun. It continues no others."""

    def __init__(self) -> None:
        self._heads: dict[str, VolumeHistory.Branch] = {}

    def advance(self, tables: ReadTables, status: BackupStatus, now: float) -> None:
        """Add the state of the next backup to `status`."""
        history = history_of(status, tables)
        last = head(history)
        branch_id = last.id if self._heads.get(status.id) == last else secrets.randbits(48)
        history = advanced(history, branch_id)
        status.history.CopyFrom(history)
        self._heads[status.id] = head(history)


def history_of(status: BackupStatus, tables: ReadTables) -> VolumeHistory:
    """Return the stored history, or the beginning of one.

    A history counts from the time at which a user added the target or recovered the swarm. That puts the backups of an
    earlier history before its beginning, and restored managers arrive at the same beginning again.
    """
    if status.history.branches:
        return status.history
    times = [target.meta.created_at for target in tables.backup_targets if target.name == status.target]
    times += [cluster.recovery.began_at for cluster in tables.clusters]
    return VolumeHistory(branches=[VolumeHistory.Branch(count=max(time.seconds for time in times))])


def lacks(history: VolumeHistory, backup: BackupSnapshot) -> bool:
    """Whether the backup was made since the history began, but is not a part of it."""
    if not history.branches or backup.branch_count <= history.branches[0].count:
        return False
    return not compare(of_backup(backup), State(backup.origin, history)).is_contained
