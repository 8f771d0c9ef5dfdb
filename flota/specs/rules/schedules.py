"""Rules for a service's schedule, and for swarm-cronjob's labels."""

from flota.specs.errors import BadValue, SpecError, within
from flota.specs.limits import MAX_TASKS
from flota.specs.messages.enum_names import check_word
from flota.specs.rules.names import check_duration
from flota.specs.services import schedules
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.v1.schedules_pb2 import Schedule
from flota.v1.specs_pb2 import ServiceSpec


def check_schedule(spec: ServiceSpec) -> None:
    """Raises SpecError."""
    if spec.HasField("schedule"):
        with within("schedule"):
            _check_own(spec)
    elif schedules.asks_for_runs(spec):
        _check_labels(spec)


def _check_own(spec: ServiceSpec) -> None:
    # Imported lazily: most commands need neither cronsim nor the time zones.
    from flota.specs.services.cron import check_cron

    schedule = spec.schedule
    if not schedule.cron:
        raise SpecError("", "a time zone, overlap, time limit or catch-up needs a schedule, such as '0 3 * * *'")
    if spec.WhichOneof("mode") not in ("replicated_job", "global_job"):
        raise SpecError.of("cron", "schedule", schedule.cron, "it needs the mode replicated-job or global-job")
    check_cron(schedule.cron, schedule.time_zone)
    check_word("overlap", "overlap", schedule.overlap, Schedule.Overlap)
    for name in ("time_limit", "catch_up"):
        duration, title = getattr(schedule, name), name.replace("_", " ")
        check_duration(name, title, duration)
        if schedule.HasField(name) and nanoseconds_of(duration) < NANO:
            raise SpecError.of(name, title, format_duration(nanoseconds_of(duration)), "at least 1s is needed")


def _check_labels(spec: ServiceSpec) -> None:
    from flota.specs.services.cron import parse_cron

    labels = spec.annotations.labels

    def refusal(key: str, allowed: str) -> SpecError:
        return SpecError.of(("annotations", "labels", key), f"label {key}", labels.get(key, "")[:100], allowed)

    try:
        parse_cron(labels.get(schedules.CRON, ""))
    except BadValue as error:
        raise refusal(schedules.CRON, error.allowed) from None
    if labels.get(schedules.SKIP_RUNNING, "false") not in schedules.TRUE + schedules.FALSE:
        raise refusal(schedules.SKIP_RUNNING, "true or false is needed")
    if not 1 <= schedules.label_replicas(labels) <= MAX_TASKS:
        raise refusal(schedules.REPLICAS, f"allowed is 1 to {MAX_TASKS:,}")
