"""Compares the backups of a volume or swarm with each other (states.py). Pure."""

from collections.abc import Sequence

from flota.specs.volumes.backup_status import has_shrunk
from flota.specs.volumes.history import head, is_forgotten
from flota.specs.volumes.lineage import created_at_of
from flota.specs.volumes.states import State, compare
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.types_pb2 import VolumeHistory, WriteFailure


def of_backup(backup: BackupSnapshot) -> State:
    """Return a backup's state. Backups of 0.6.0 have only the last branch of their history."""
    history = backup.history
    if backup.branch_count and not history.branches:
        history = VolumeHistory(branches=[VolumeHistory.Branch(id=backup.branch_id, count=backup.branch_count)])
    return State(backup.origin, history, backup.epoch, generation=backup.generation or None)


def set_history(backup: BackupSnapshot, history: VolumeHistory) -> None:
    """Set a new backup's history, and its last branch."""
    backup.history.CopyFrom(history)
    backup.branch_id = head(history).id
    backup.branch_count = head(history).count


def outlasts_retention(backup: BackupSnapshot, newest: BackupSnapshot) -> bool:
    """Whether an earlier backup of the volume may have writes that the newest one lacks."""
    if backup.origin != newest.origin or not (backup.branch_count and newest.branch_count):
        return False
    state = of_backup(backup)
    order = compare(state, of_backup(newest))
    return order.is_later or not (order.is_contained or is_forgotten(newest.history, head(state.history)))


def precedes_loss(
    backup: BackupSnapshot, new: BackupSnapshot, size_baseline: BackupSnapshot, failure: WriteFailure | None = None
) -> bool:
    """Whether `backup` is from before a sign that `new` lacks data: it has shrunk, or the disk has failed a write.

    Each such backup may be the last good one, as a sign can come later than the loss.
    """
    time = backup.time.ToNanoseconds()
    # A listed backup has restic's time, which is later than the time that its job has reported.
    is_up_to_baseline = backup.id.startswith(size_baseline.id) or time < size_baseline.time.ToNanoseconds()
    if is_up_to_baseline and has_shrunk(size_baseline, new):
        return True
    return failure is not None and (not failure.seen_at.seconds or time < failure.seen_at.ToNanoseconds())


def is_of_former(backup: BackupSnapshot, successor: BackupSnapshot) -> bool:
    """Whether `backup` was made of a volume or swarm after a restore had replaced it with that of `successor`.

    The machines of a lost swarm make such backups if they boot again after the recovery.
    """
    if backup.origin == successor.origin or backup.origin not in successor.former_origins:
        return False
    own, newest, *former = (
        created_at_of(one).ToNanoseconds() for one in (backup.origin, successor.origin, *successor.former_origins)
    )
    return backup.time.ToNanoseconds() > min([newest, *(time for time in former if time > own)])


def without_former(backups: Sequence[BackupSnapshot]) -> list[BackupSnapshot]:
    """Return the backups that are not `is_of_former` for any of the others."""
    successors = {one.origin: one for one in backups}.values()
    return [one for one in backups if not any(is_of_former(one, other) for other in successors)]


def rival(chosen: BackupSnapshot, backups: Sequence[BackupSnapshot], chosen_epoch: int = 0) -> BackupSnapshot | None:
    """Return the last of `backups` that is known to have writes which `chosen` lacks.

    Writes do not count if the promotion that began `chosen_epoch` (VolumeHome) has given them up.
    """
    state = of_backup(chosen)
    eligible = (other for other in reversed(backups) if other.epoch >= min(chosen_epoch, chosen.epoch))
    return next((other for other in eligible if compare(of_backup(other), state).is_later), None)
