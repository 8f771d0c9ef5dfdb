"""Decides which runs of a scheduled job start and end now. Pure.

A scheduled time is consumed (`planned_until`) in the same write that starts, queues or records its run. Two leaders
therefore cannot both start a run, and no run is lost.
"""

import copy
import math
from dataclasses import dataclass

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.schedules.outcome import outcome_of
from flota.manager.operations.services import runs
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.manager.store import ReadTables
from flota.specs.errors import BadValue, SpecError
from flota.specs.rules.schedules import check_schedule
from flota.specs.services.schedules import CATCH_UP_SECONDS, all_runs, asks_for_runs, run_name, schedule_of
from flota.specs.services.service_tasks import is_scheduled
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.v1.objects_pb2 import ScheduleStatus, Service
from flota.v1.schedules_pb2 import JobRun, Schedule

# If the clock jumps back by more than this many seconds, the schedule restarts from the new time, as in Debian's cron.
_CLOCK_CORRECTION = 3 * 3600


@dataclass(frozen=True)
class Decision:
    # The service with its new status, or None if it is unchanged.
    changed: Service | None = None
    # The wall time at which to re-evaluate, even without an event.
    wake_at: float = math.inf


def decide(stored: Service, tables: ReadTables, now: float, found_by: float = 0.0, refusal: str = "") -> Decision:
    """Update a scheduled job's status for the time `now`.

    `found_by` is the time by which every worker has had the chance to report to this leader. Until then, a run that
    looks active may have finished, so nothing is skipped, replaced or timed out. `refusal` is the reason why the
    schedule's owner may not start a run.
    """
    if not is_scheduled(stored) and not _can_be_taken_over(stored):
        return Decision()
    service = copy.deepcopy(stored)
    if not is_scheduled(service):
        runs.take_over(tables, service, now)
    status = service.schedule_status
    wake_at = _watch_active(service, tables, now, found_by) if status.HasField("active") else math.inf
    if status.HasField("queued") and not status.HasField("active"):
        planned = status.queued.seconds
        status.ClearField("queued")
        _start(service, now, planned, refusal)
    try:
        _follow_zone_and_clock(service, tables, now)
        if _due_at(status, found_by) <= now:
            _take_scheduled_time(service, now, refusal, tables.waits_restart_at)
    except BadValue as error:
        runs.pass_over(status, JobRun.STATE_REFUSED, int(now), str(error.of("schedule")))
        status.next_at.seconds = int(now) + CATCH_UP_SECONDS
    return Decision(service if service != stored else None, min(wake_at, _due_at(status, found_by)))


def _known_from(status: ScheduleStatus, found_by: float) -> float:
    """Return the time from which the stored state of the active run can be trusted."""
    is_inherited = status.HasField("active") and seconds(status.active.started_at) < found_by - LEADER_FOUND_WITHIN
    return found_by if is_inherited else 0.0


def _due_at(status: ScheduleStatus, found_by: float) -> float:
    return max(status.next_at.seconds, _known_from(status, found_by)) if status.HasField("next_at") else math.inf


def _can_be_taken_over(service: Service) -> bool:
    """Whether the service has valid swarm-cronjob labels, which a release without schedules has stored."""
    if not asks_for_runs(service.spec):
        return False
    try:
        check_schedule(service.spec)
    except SpecError:
        return False
    return True


def _watch_active(service: Service, tables: ReadTables, now: float, found_by: float) -> float:
    """End the active run if it is over. Otherwise return when to check it again."""
    status = service.schedule_status
    if service.spec.stopped:
        runs.end_run(status, JobRun.STATE_CANCELLED, now, "the service was stopped")
        return math.inf
    outcome = outcome_of(service, tables, now)
    if outcome.state != JobRun.STATE_RUNNING:
        runs.end_run(status, outcome.state, now, outcome.message, outcome.exit_code)
        return math.inf
    limit = nanoseconds_of(service.spec.schedule.time_limit)
    started_at = max(seconds(status.active.started_at), tables.waits_restart_at)
    ends_at = max(started_at + limit / NANO, _known_from(status, found_by)) if limit else math.inf
    if ends_at <= now:
        runs.end_run(status, JobRun.STATE_TIMED_OUT, now, f"stopped at its time limit of {format_duration(limit)}")
        return math.inf
    return min(ends_at, outcome.examine)


def _follow_zone_and_clock(service: Service, tables: ReadTables, now: float) -> None:
    status = service.schedule_status
    if seconds(status.planned_until) > now + _CLOCK_CORRECTION:
        runs.plan_after(status, runs.cron_of(service), now)
    zone = None if service.spec.HasField("schedule") else runs.label_zone(tables)
    if zone is not None and zone != status.label_zone:
        status.label_zone = zone
        runs.plan_from(service, now)


def _take_scheduled_time(service: Service, now: float, refusal: str, stepped_to: float) -> None:
    """Handle the scheduled times that are due. Only the newest gets a run.

    `stepped_to` is the clock's reading after its last step.
    """
    status, cron, schedule = service.schedule_status, runs.cron_of(service), schedule_of(service)
    first, after = status.next_at.seconds, seconds(status.planned_until)
    planned = cron.newest_between(after, now) if cron is not None else None
    runs.plan_after(status, cron, after if planned is None else planned)
    if planned is None or schedule is None:
        return
    still_going = f"run {run_name(status.active)} was still going"
    # The leader cannot distinguish a clock step from a period in which the only manager was stopped.
    cause = "the clock was set forward, or no leader was there" if first < stepped_to else "no leader was there"
    if first < planned and status.HasField("active"):
        runs.pass_over(status, JobRun.STATE_SKIPPED, first, still_going)
    elif first < planned:
        runs.pass_over(status, JobRun.STATE_MISSED, first, f"{cause}; of several runs only the newest is due")
    if planned < stepped_to and any(run.planned_at.seconds == planned and run.iteration for run in all_runs(status)):
        # The clock was briefly far behind, and its correction has passed this scheduled time a second time.
        return
    catch_up = nanoseconds_of(schedule.catch_up) or CATCH_UP_SECONDS * NANO
    if now - planned > catch_up / NANO:
        runs.pass_over(status, JobRun.STATE_MISSED, planned, f"{cause} within {format_duration(catch_up)}")
    elif refusal or not status.HasField("active"):
        _start(service, now, planned, refusal)
    elif schedule.overlap == Schedule.OVERLAP_REPLACE:
        runs.end_run(status, JobRun.STATE_CANCELLED, now, "replaced by the next run")
        status.ClearField("queued")
        _start(service, now, planned, refusal)
    elif schedule.overlap == Schedule.OVERLAP_QUEUE and not status.HasField("queued"):
        status.queued.seconds = planned
    else:
        runs.pass_over(status, JobRun.STATE_SKIPPED, planned, still_going)


def _start(service: Service, now: float, planned: int, refusal: str) -> None:
    if refusal:
        runs.pass_over(service.schedule_status, JobRun.STATE_REFUSED, planned, refusal)
    else:
        runs.begin_run(service, now, planned)
