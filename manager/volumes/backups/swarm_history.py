"""Recognizes the backups of the swarm that were made after the snapshot from which the managers were restored.

Each backup is a state in a history like that of a volume (flota/specs/volumes/history.py). The history is in the store,
so it goes back in time with the managers. For example:

1. The swarm makes the backups A1, A2 and A3, all on the branch A.
2. The managers are restored from a disk snapshot of the time of A1. Their history now ends there.
3. The new process has not begun A, so its next backup is B2, on a new branch.
4. The history (A1, B2) lacks A2 and A3. They have a state that the managers have lost, so retention keeps them.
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
        # By the id of a status: the state of the last backup that this process has made.
        self._heads: dict[str, VolumeHistory.Branch] = {}

    def advance(self, tables: ReadTables, status: BackupStatus, now: float) -> None:
        """Add the state of the next backup to `status`."""
        history = history_of(status, tables)
        last = head(history)
        is_own_branch = self._heads.get(status.id) == last
        history = advanced(history, last.id if is_own_branch else secrets.randbits(48))
        status.history.CopyFrom(history)
        self._heads[status.id] = head(history)


def history_of(status: BackupStatus, tables: ReadTables) -> VolumeHistory:
    """Return the stored history, or the beginning of one.

    A history's count does not begin at 0, but at the Unix time at which a user added the target or recovered the swarm.
    It grows by one with each backup, so the backups of an earlier history have lower counts. Restored managers compute
    the same beginning again.
    """
    if status.history.branches:
        return status.history
    times = [target.meta.created_at for target in tables.backup_targets if target.name == status.target]
    times += [cluster.recovery.began_at for cluster in tables.clusters]
    return VolumeHistory(branches=[VolumeHistory.Branch(count=max(time.seconds for time in times))])


def lacks(history: VolumeHistory, backup: BackupSnapshot) -> bool:
    """Whether the backup was made since the history began, but is not a part of it."""
    is_since_beginning = bool(history.branches) and backup.branch_count > history.branches[0].count
    return is_since_beginning and not compare(of_backup(backup), State(backup.origin, history)).is_contained
