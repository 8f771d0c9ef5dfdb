"""Computes when a backup is due or overdue, and updates its BackupStatus with a job's outcome. Pure."""

import copy
import math
from collections.abc import Iterable

from flota.base.backoff import doubled
from flota.manager.clocks.clock import MAX_SKEW, seconds, timestamp
from flota.manager.volumes.backups.series import Series
from flota.specs.messages.error_reasons import Reason, reason_from_text
from flota.specs.services.cron import parse_cron
from flota.specs.syntax.units import format_size
from flota.specs.volumes.backup_status import has_shrunk
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot, BackupStatus, BackupTarget
from flota.v1.objects_pb2 import RestoreTest

# A backup is overdue one schedule period after its due time. That period is clamped to these bounds, in seconds.
_MIN_GRACE, _MAX_GRACE = 60.0, 3600.0
_FIRST_RETRY, _MAX_RETRY = 60.0, 3600.0
_CHECK_INTERVAL = 7 * 86400.0
# A full check downloads the whole repository, so schedules repeat it only this often.
_FULL_CHECK_INTERVAL = 86400.0
_MAX_EXPECTED_REPOSITORIES = 3
MAX_UNREADABLE = 20
# A state change triggers a swarm backup no sooner than _CHANGE_INTERVAL seconds after the last backup. If that backup
# fails, the retry delay grows up to _MAX_CHANGE_RETRY seconds.
_CHANGE_INTERVAL, _MAX_CHANGE_RETRY = 30.0, 300.0


def current(stored: BackupStatus | None, series: Series, now: float) -> BackupStatus:
    """Return the up-to-date status, with the plan's schedule and the overdue flag."""
    status = copy.deepcopy(stored) if stored is not None else BackupStatus(id=series.id)
    plan = series.plan
    status.target, status.volume = plan.to, series.volume
    status.by_default = series.by_default and (stored is None or stored.by_default)
    status.only_node_id = series.node_id if series.per_node else ""
    status.service = series.service.spec.annotations.name if series.service is not None else ""
    _schedule_tests(status, _in_zone(plan.verify, plan.time_zone), now)
    schedule = _in_zone(plan.schedule, plan.time_zone)
    if schedule != status.schedule:
        status.schedule = schedule
        # A backup that is already due stays due when the schedule changes.
        if not schedule or not _is_owed(status, now):
            _plan_next(status, now)
    elif status.HasField("due_at") and seconds(status.due_at) > (_next(status, now + MAX_SKEW) or math.inf):
        # The due time was planned by a clock that was ahead.
        _plan_next(status, now)
    _follow_clock(status, now)
    if status.error and not status.damage and reason_from_text(status.error) is Reason.REPOSITORY_DAMAGED:
        # Release 0.2.0 recorded a failed check only as an error.
        status.damage = status.error
    status.overdue = status.HasField("overdue_at") and now >= seconds(status.overdue_at)
    return status


def unplanned(stored: BackupStatus) -> BackupStatus:
    """Return the status after its plan was removed."""
    status = copy.deepcopy(stored)
    _schedule_tests(status, "", 0.0)
    if status.schedule:
        status.schedule, status.error, status.failures = "", status.damage, 0
        _plan_next(status, 0.0)
    return status


def _in_zone(schedule: str, zone: str) -> str:
    return f"CRON_TZ={zone} {schedule}" if schedule and zone and "TZ=" not in schedule else schedule


def _schedule_tests(status: BackupStatus, schedule: str, now: float) -> None:
    """Plan the next test if the schedule has changed, or if it was planned by a clock that was ahead."""
    latest = parse_cron(schedule).next_after(now + MAX_SKEW) if schedule else None
    if schedule != status.restore_test.schedule or seconds(status.restore_test.due_at) > (latest or math.inf):
        status.restore_test.schedule = schedule
        plan_next_test(status.restore_test, now)


def plan_next_test(test: RestoreTest, now: float, latest: float = math.inf) -> None:
    """Set the due time of the next scheduled test."""
    if test.schedule and (due := parse_cron(test.schedule).next_after(now)) is not None:
        test.due_at.CopyFrom(timestamp(min(due, latest)))
    else:
        test.ClearField("due_at")


def note_test(test: RestoreTest, outcome: RestoreTest, now: float, has_run: bool = True) -> None:
    """Record the outcome in `test`. A test that no node could run is retried after a minute, then hourly."""
    retry = math.inf if has_run else _MAX_RETRY if test.error else _FIRST_RETRY
    if outcome.error:
        test.error = outcome.error
        test.failed_at.CopyFrom(timestamp(now))
    else:
        test.error, test.node, test.warning = "", outcome.node, outcome.warning
        test.ClearField("failed_at")
        test.duration.CopyFrom(outcome.duration)
        test.passed_at.CopyFrom(timestamp(now))
    plan_next_test(test, now, now + retry)


def note_damage(status: BackupStatus, damage: str, now: float) -> None:
    """Record that a check outside a backup has failed."""
    status.damage = status.error = damage
    status.damaged_at.CopyFrom(timestamp(now))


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


def _follow_clock(status: BackupStatus, now: float) -> None:
    """Clamp times that were recorded before the clock was set back, so that they do not delay retries or checks."""
    for stamp in (status.failed_at, status.checked_at, status.damaged_at):
        if seconds(stamp) > now + MAX_SKEW:
            stamp.CopyFrom(timestamp(now))


def _is_owed(status: BackupStatus, now: float) -> bool:
    return status.HasField("due_at") and seconds(status.due_at) <= now


def next_attempt(status: BackupStatus) -> float | None:
    """Return when the next job is due, or None. A failure is retried with backoff, and at each scheduled time."""
    if not status.HasField("due_at"):
        return None
    due, failed = seconds(status.due_at), seconds(status.failed_at)
    if not status.error or failed < due:
        return due
    retry = failed + doubled(_FIRST_RETRY, _MAX_RETRY, status.failures - 1)
    return min(retry, _next(status, failed) or retry)


def next_attempt_after_change(status: BackupStatus, state_digest: str, now: float) -> float | None:
    """Return when the backup after an in-place restore or a swarm state change is due, or None if none is needed."""
    if not (status.unsaved_restore if status.volume else _lacks_state(status, state_digest)):
        return None
    if status.failures and status.error != status.damage:
        longest = _MAX_RETRY if status.volume else _MAX_CHANGE_RETRY
        return seconds(status.failed_at) + doubled(_FIRST_RETRY, longest, status.failures - 1)
    last = seconds(status.last.time)
    # A backup in the future was made before the clock was set back.
    return now if status.volume or last > now else last + _CHANGE_INTERVAL


def _lacks_state(status: BackupStatus, state_digest: str) -> bool:
    if not status.schedule or state_digest in ("", status.state_digest):
        return False
    # A schedule that runs at least every _CHANGE_INTERVAL needs no extra backups.
    due = seconds(status.due_at)
    return (_next(status, due) or math.inf) - due > _CHANGE_INTERVAL


def needs_check(status: BackupStatus, now: float) -> bool:
    """Whether a scheduled job also reads back a part of an intact repository."""
    return not status.damage and now - seconds(status.checked_at) >= _CHECK_INTERVAL


def needs_full_check(status: BackupStatus, scheduled: bool, now: float) -> bool:
    """Whether the next job must verify all data of a repository that has failed a check."""
    return bool(status.damage) and (not scheduled or now - seconds(status.damaged_at) >= _FULL_CHECK_INTERVAL)


def expected_repositories(
    series: Series, target: BackupTarget, node_id: str, known: Iterable[BackupStatus]
) -> dict[str, str]:
    """Return the repositories that must exist at the target before a write (ExpectedRepositories in backups.proto)."""
    written = [
        one
        for one in known
        if one.target == target.name and one.HasField("last") and one.repository_url in ("", target.url)
    ]
    if own := next((one for one in written if one.id == series.id), None):
        return {own.volume: own.repository_id}
    # A directory target may be node-local, so only the same node's backups show what it should contain.
    visible = (one for one in written if one.node_id == node_id or not target.url.startswith("/"))
    newest = sorted(
        (one for one in visible if one.volume != series.volume and not one.by_default),
        key=lambda one: -seconds(one.last.time),
    )
    return {one.volume: one.repository_id for one in newest[:_MAX_EXPECTED_REPOSITORIES]}


def note_failure(status: BackupStatus, error: str, now: float, after_change: bool = False) -> None:
    """Record a failed job in `status`."""
    status.failed_after_change = after_change and (status.failed_after_change or not status.error)
    status.error = error
    status.failures += 1
    status.failed_at.CopyFrom(timestamp(now))


def note_backup(
    status: BackupStatus,
    made: BackUpResponse,
    node_id: str,
    url: str,
    checked: bool,
    now: float,
    after_change: bool = False,
) -> None:
    """Record a finished backup in `status`.

    Also add to `made` any warning or error that follows from earlier backups.
    """
    _note_size(status, made)
    if made.check_failed:
        status.damage = made.error
        status.damaged_at.CopyFrom(timestamp(now))
    elif made.fully_checked:
        status.damage = ""
        status.ClearField("damaged_at")
    if made.HasField("listed"):
        status.ClearField("unreadable")
        status.unreadable.extend(made.listed.unreadable[:MAX_UNREADABLE])
    if made.HasField("expiry_refused"):
        status.expiry_refused = made.expiry_refused
    made.error = made.error or status.damage
    status.last.CopyFrom(made.snapshot)
    status.node_id, status.warning = node_id, made.warning
    status.repository_id, status.repository_url = made.repository_id, url
    # A change-triggered backup has a separate retention, so a scheduled backup that is due must still run.
    if _is_owed(status, now) and not after_change:
        _plan_next(status, now)
    if made.error:
        note_failure(status, made.error, now, after_change)
        return
    status.error, status.failures, status.failed_after_change = "", 0, False
    if checked and not made.check_postponed:
        status.checked_at.CopyFrom(timestamp(now))


def size_baseline(status: BackupStatus) -> BackupSnapshot:
    """Return the backup whose size the next one is compared with."""
    return status.before_shrinking if status.HasField("before_shrinking") else status.last


def _note_size(status: BackupStatus, made: BackUpResponse) -> None:
    """Warn about an empty or shrunken backup. A manual backup accepts the new size, since its user sees the warning."""
    before = copy.deepcopy(size_baseline(status))
    status.ClearField("before_shrinking")
    size = made.snapshot.size_bytes
    warning = "" if size else "the backup is empty"
    if has_shrunk(before, made.snapshot):
        warning = f"the backup has {format_size(size)}, but an earlier one had {format_size(before.size_bytes)}"
        if made.snapshot.scheduled:
            status.before_shrinking.CopyFrom(before)
    made.warning = "; ".join(filter(None, [warning, made.warning]))
