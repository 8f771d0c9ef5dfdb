"""Display texts for a BackupStatus, for events, `doctor`, lists and the dashboard. Pure."""

import time

from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.objects_pb2 import RestoreTest

# A backup counts as shrunk if it is empty, or _SHRINK_FACTOR times smaller than an earlier backup of at least
# _MIN_COMPARED_SIZE bytes.
_SHRINK_FACTOR, _MIN_COMPARED_SIZE = 10, 1 << 20


def subject(status: BackupStatus) -> str:
    """Describe the backup's source and target, such as "volume db to offsite"."""
    return f"{f'volume {status.volume}' if status.volume else 'the swarm'} to {status.target}"


def state(status: BackupStatus) -> str:
    """One word: failed, overdue, running, ok or planned."""
    if status.error or status.restore_test.error:
        return "failed"
    if status.overdue:
        return "overdue"
    if status.running:
        return "running"
    return "ok" if status.HasField("last") else "planned"


def remark(status: BackupStatus) -> str:
    """The most important error or warning; empty if there is none."""
    test = status.restore_test
    if test.error and not status.error:
        return f"the restore test failed: {test.error}"
    return status.error or status.warning or test.warning


def time_taken(test: RestoreTest) -> str:
    """The time that the last successful restore test took until its service was ready, rounded up to seconds."""
    return format_duration(-(-nanoseconds_of(test.duration) // NANO) * NANO)


def problem(status: BackupStatus) -> str:
    """Why the backups need attention; empty if they do not."""
    if status.error:
        return f"the backup of {subject(status)} failed: {status.error}"
    if status.overdue:
        due = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(status.due_at.seconds))
        return f"the backup of {subject(status)} is overdue: it was planned for {due}"
    return ""


def has_shrunk(before: BackupSnapshot, after: BackupSnapshot) -> bool:
    """Whether a backup is empty, or far smaller than an earlier one."""
    if not after.size_bytes:
        return before.size_bytes > 0
    return before.size_bytes >= max(_MIN_COMPARED_SIZE, _SHRINK_FACTOR * after.size_bytes)
