"""A service's schedule, from its spec or from swarm-cronjob's labels, and display texts for its runs. Pure."""

import time
from collections.abc import Mapping

from google.protobuf.timestamp_pb2 import Timestamp

from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.enum_names import word
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.v1.objects_pb2 import ScheduleStatus, Service
from flota.v1.schedules_pb2 import JobRun, Schedule
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import RestartPolicy

CATCH_UP_SECONDS = 3600
# The number of retries of each task in a run, unless the restart policy sets a maximum.
RETRIES = 2
ENABLE, CRON, SKIP_RUNNING, REPLICAS = (
    f"swarm.cronjob.{name}" for name in ("enable", "schedule", "skip-running", "replicas")
)
# swarm-cronjob reads its switches with Go's ParseBool.
TRUE, FALSE = ("1", "t", "T", "true", "TRUE", "True"), ("0", "f", "F", "false", "FALSE", "False")
FAILURES = (JobRun.STATE_FAILED, JobRun.STATE_TIMED_OUT, JobRun.STATE_MISSED, JobRun.STATE_REFUSED)
_NOT_STARTED = (JobRun.STATE_SKIPPED, JobRun.STATE_MISSED, JobRun.STATE_REFUSED)


def is_enabled_by_labels(spec: ServiceSpec) -> bool:
    """Whether swarm-cronjob's labels enable a schedule. A schedule in the spec takes precedence."""
    return spec.annotations.labels.get(ENABLE) in TRUE and not spec.HasField("schedule")


def asks_for_runs(spec: ServiceSpec) -> bool:
    """Whether a service with this spec becomes a scheduled job.

    swarm-cronjob's labels are also used to restart a server every night. Such a service must not become a job, or it
    would be down until its next run.
    """
    if not is_enabled_by_labels(spec):
        return spec.HasField("schedule")
    is_server = spec.replicated.replicas > 0 or spec.HasField("global")
    return not is_server or spec.task.restart.condition != RestartPolicy.CONDITION_ANY


def schedule_of(service: Service) -> Schedule | None:
    """Return the service's effective schedule, or None if it has none."""
    spec = service.spec
    if spec.HasField("schedule"):
        return spec.schedule
    if not service.HasField("schedule_status") or not is_enabled_by_labels(spec):
        return None
    labels = spec.annotations.labels
    cron = labels.get(CRON, "").strip()
    return Schedule(
        cron=cron,
        time_zone="" if cron.startswith(("CRON_TZ=", "TZ=")) else service.schedule_status.label_zone,
        overlap=Schedule.OVERLAP_SKIP if labels.get(SKIP_RUNNING) in TRUE else Schedule.OVERLAP_REPLACE,
    )


def label_replicas(labels: Mapping[str, str]) -> int:
    """Return the replica count from the swarm-cronjob label, or 0 if the label is not a number."""
    text = labels.get(REPLICAS, "1")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else 0


def is_swarm_cronjob(spec: ServiceSpec) -> bool:
    """Whether the service runs swarm-cronjob itself."""
    return spec.task.container.image.partition("@")[0].rpartition("/")[2].partition(":")[0] == "swarm-cronjob"


def schedule_warnings(service: Service) -> list[str]:
    name = service.spec.annotations.name
    if (
        is_enabled_by_labels(service.spec)
        and not service.HasField("schedule_status")
        and not asks_for_runs(service.spec)
    ):
        why = "it is restarted whenever it ends; for a job, set the restart condition none or on-failure"
        return [f"flota does not follow the swarm-cronjob labels of {name}: {why}"]
    if service.HasField("schedule_status") and schedule_of(service) is None:
        return [f"{name} has no schedule now; to start it: flota service run {shell_words(name)}"]
    schedule = schedule_of(service)
    return [why] if schedule is not None and (why := misread_schedule(schedule)) else []


def misread_schedule(schedule: Schedule) -> str:
    """Return why the schedule would run at other times than its author expects, or ""."""
    if not _has_year_last(schedule.cron):
        return ""
    return (
        f"the schedule {schedule.cron!r} is read with seconds first, but has its `?` where AWS puts it: "
        "if the last field is a year, leave it out; otherwise write `*` for that `?`"
    )


def _has_year_last(cron: str) -> bool:
    """Whether six fields have a `?`, which stands for a day, in the place of the hour or the month."""
    fields = [field for field in cron.split() if not field.startswith(("CRON_TZ=", "TZ="))]
    return len(fields) == 6 and "?" in (fields[2], fields[4])


def scheduled_time_text(at: Timestamp) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at.seconds))


def run_name(run: JobRun) -> str:
    """Return the run's display name: its scheduled time in UTC, or manual-NUMBER."""
    return scheduled_time_text(run.planned_at) if run.HasField("planned_at") else f"manual-{run.iteration}"


def state_word(run: JobRun) -> str:
    return word(JobRun.State, run.state).replace("-", " ")


def result_text(run: JobRun) -> str:
    """Format a run's result, such as "succeeded", "failed (3)" or "skipped (4 times)"."""
    if run.repeats:
        return f"{state_word(run)} ({run.repeats + 1} times)"
    return f"{state_word(run)} ({run.exit_code})" if run.exit_code else state_word(run)


def duration_text(run: JobRun, now: float) -> str:
    """Format a run's duration (so far, if it is active) in whole seconds. Empty if it never started."""
    if not run.HasField("started_at"):
        return ""
    end = run.ended_at.ToNanoseconds() if run.HasField("ended_at") else now * NANO
    return format_duration(max(1, round((end - run.started_at.ToNanoseconds()) / NANO)) * NANO)


def all_runs(status: ScheduleStatus) -> list[JobRun]:
    """Return the past runs and the active run, newest first.

    Runs that started keep their order in the history. Entries that never started are placed by their scheduled time.
    """
    runs: list[JobRun] = []
    for run in [*status.history, *([status.active] if status.HasField("active") else [])]:
        place = len(runs)
        # A run is added to the history only when it ends. Move it before the entries that were skipped while it was
        # running or queued.
        while run.state not in _NOT_STARTED and place and _was_passed_over_during(runs[place - 1], run):
            place -= 1
        runs.insert(place, run)
    return runs[::-1]


def _was_passed_over_during(entry: JobRun, run: JobRun) -> bool:
    return entry.state in _NOT_STARTED and entry.planned_at.seconds > (run.planned_at.seconds or run.started_at.seconds)


def last_result(status: ScheduleStatus) -> JobRun | None:
    """Return the most recently finished run. Skipped runs are ignored, since they say nothing about the job."""
    return next((run for run in reversed(status.history) if run.state != JobRun.STATE_SKIPPED), None)


def schedule_facts(service: Service) -> list[tuple[str, str]]:
    """Return (title, text) rows for `service inspect`, `service explain` and the dashboard. Empty if unscheduled."""
    if not service.HasField("schedule_status"):
        return []
    status, schedule = service.schedule_status, schedule_of(service)
    facts = [("Schedule", "none: it runs only with `service run`")]
    if schedule is not None:
        zone = "" if "TZ=" in schedule.cron else f" ({schedule.time_zone or 'UTC'})"
        source = "" if service.spec.HasField("schedule") else ", from swarm-cronjob's labels"
        facts = [("Schedule", f"{schedule.cron}{zone}{source}"), ("Overlap", word(Schedule.Overlap, schedule.overlap))]
        for title, field in (("Time Limit", schedule.time_limit), ("Catch Up", schedule.catch_up)):
            facts += [(title, format_duration(nanoseconds_of(field)))] if field.ByteSize() else []
    if status.HasField("active"):
        facts.append(
            ("Active Run", f"{run_name(status.active)}, since {scheduled_time_text(status.active.started_at)}")
        )
    if status.HasField("queued"):
        facts.append(("Queued Run", scheduled_time_text(status.queued)))
    if status.HasField("next_at"):
        facts.append(("Next Run", scheduled_time_text(status.next_at)))
    if (last := last_result(status)) is not None:
        facts.append(
            ("Last Run", f"{run_name(last)} {state_word(last)}" + (f": {last.message}" if last.message else ""))
        )
    return facts
