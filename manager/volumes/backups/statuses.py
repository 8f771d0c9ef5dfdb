"""When a backup is due or overdue, and what a job's outcome makes of its BackupStatus. Pure."""

import copy

from flota.base.backoff import doubled
from flota.manager.clock import seconds, timestamp
from flota.manager.volumes.backups.series import Series
from flota.specs.cron import parse_cron
from flota.v1.backups_pb2 import BackUpResponse, BackupStatus

# Seconds. A backup is late after one period of its schedule, within these bounds.
_MIN_GRACE, _MAX_GRACE = 60.0, 3600.0
_FIRST_RETRY, _MAX_RETRY = 60.0, 3600.0
_CHECK_INTERVAL = 7 * 86400.0


def current(stored: BackupStatus | None, series: Series, now: float) -> BackupStatus:
    """The status as it should be stored now: with the plan's schedule, and overdue if it is."""
    status = copy.deepcopy(stored) if stored is not None else BackupStatus(id=series.id)
    plan = series.plan
    status.target, status.volume = plan.to, series.volume
    status.only_node_id = series.node_id if series.per_node else ""
    status.service = series.service.spec.annotations.name if series.service is not None else ""
    has_zone = plan.schedule and plan.time_zone and "TZ=" not in plan.schedule
    schedule = f"CRON_TZ={plan.time_zone} {plan.schedule}" if has_zone else plan.schedule
    if schedule != status.schedule:
        status.schedule = schedule
        # Another schedule does not make up for a backup that is owed.
        if not schedule or not _is_owed(status, now):
            _plan_next(status, now)
    status.overdue = status.HasField("overdue_at") and now >= seconds(status.overdue_at)
    return status


def unplanned(stored: BackupStatus) -> BackupStatus:
    """The status after its plan has gone."""
    status = copy.deepcopy(stored)
    if status.schedule:
        status.schedule, status.error, status.failures = "", "", 0
        _plan_next(status, 0.0)
    return status


def _next(status: BackupStatus, after: float) -> int | None:
    return parse_cron(status.schedule).next_after(after) if status.schedule else None


def _plan_next(status: BackupStatus, now: float) -> None:
    status.overdue = False
    if (due := _next(status, now)) is None:
        status.ClearField("due_at")
        status.ClearField("overdue_at")
        return
    period = (_next(status, due) or due + _MAX_GRACE) - due
    status.due_at.CopyFrom(timestamp(due))
    status.overdue_at.CopyFrom(timestamp(due + min(max(period, _MIN_GRACE), _MAX_GRACE)))


def _is_owed(status: BackupStatus, now: float) -> bool:
    return status.HasField("due_at") and seconds(status.due_at) <= now


def next_attempt(status: BackupStatus) -> float | None:
    """When the schedule wants a job; None = never. A failure is retried with backoff, and at each planned time."""
    if not status.HasField("due_at"):
        return None
    due, failed = seconds(status.due_at), seconds(status.failed_at)
    if not status.error or failed < due:
        return due
    retry = failed + doubled(_FIRST_RETRY, _MAX_RETRY, status.failures - 1)
    return min(retry, _next(status, failed) or retry)


def needs_check(status: BackupStatus | None, now: float) -> bool:
    """Whether a scheduled job also reads back a part of the repository."""
    return status is None or now - seconds(status.checked_at) >= _CHECK_INTERVAL


def note_failure(status: BackupStatus, error: str, now: float) -> None:
    """Change `status` in place."""
    status.error = error
    status.failures += 1
    status.failed_at.CopyFrom(timestamp(now))


def note_backup(status: BackupStatus, made: BackUpResponse, node_id: str, checked: bool, now: float) -> None:
    """Change `status` in place."""
    status.last.CopyFrom(made.snapshot)
    status.node_id, status.warning = node_id, made.warning
    if _is_owed(status, now):
        _plan_next(status, now)
    if made.error:
        note_failure(status, made.error, now)
        return
    status.error, status.failures = "", 0
    if checked:
        status.checked_at.CopyFrom(timestamp(now))
