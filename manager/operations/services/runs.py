"""Changes of a scheduled job's status, inside a transaction: after a new spec, and when runs begin and end."""

import copy

from flota.manager.access.owners import owner_of
from flota.manager.access.permissions import check_stack, stack_of
from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.operations.lookup import find
from flota.manager.operations.operation import Operation
from flota.manager.store import ReadTables, Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from flota.specs.defaults import mode_of
from flota.specs.errors import BadValue, SpecError
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import diagnostic_of, offer
from flota.specs.recovery import is_isolated
from flota.specs.rules.schedules import check_schedule
from flota.specs.services.cron import Cron, parse_cron, parse_zone
from flota.specs.services.schedules import ENABLE, asks_for_runs, is_enabled_by_labels, run_name, schedule_of
from flota.specs.services.service_tasks import is_scheduled
from flota.specs.task_states import is_one_off, is_terminal
from flota.v1.objects_pb2 import ScheduleStatus, Service
from flota.v1.schedules_pb2 import JobRun, Schedule
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import TaskState, Version

KEPT_RUNS = 20
_MAX_MESSAGE = 300


def follow_spec(tx: Transaction, op: Operation, changed: Service, stored: Service | None) -> None:
    """Update the job status of `changed` to match its new spec. Never starts a run. Raises InvalidArgument."""
    now = op.now()
    if stored is None or not is_scheduled(stored):
        if not asks_for_runs(changed.spec):
            return
        _check_labels(changed.spec)
        take_over(tx, changed, now)
    elif _is_ordinary_again(changed.spec, stored):
        changed.ClearField("schedule_status")
        if mode_of(changed.spec) in ("replicated", "global"):
            changed.ClearField("job_status")
        return
    else:
        _check_labels(changed.spec)
    status = changed.schedule_status
    changed.ClearField("update_status")
    status.owner.CopyFrom(owner_of(op.caller_in(tx)))
    status.ClearField("unchanged_since")
    if stored is not None and status.HasField("active") and not status.HasField("active_spec"):
        status.active_spec.CopyFrom(stored.spec)
        status.active_spec_version.CopyFrom(stored.spec_version)
    if stored is None or _timing(changed) != _timing(stored):
        if changed.spec.stopped and status.HasField("active"):
            end_run(status, JobRun.STATE_CANCELLED, now, "the service was stopped")
        plan_from(changed, now)


def _check_labels(spec: ServiceSpec) -> None:
    """Validate swarm-cronjob labels.

    `check_service` ignores these labels on long-running services, and is not called for a rollback.
    """
    if not is_enabled_by_labels(spec):
        return
    try:
        check_schedule(ServiceSpec(annotations=spec.annotations))
    except SpecError as error:
        raise InvalidArgument(diagnostic_of(error)) from None


def _is_ordinary_again(spec: ServiceSpec, stored: Service) -> bool:
    """Whether a scheduled job becomes an ordinary service again.

    Removing a job's schedule does not run it. The next change of its task spec does, as for any job.
    """
    if spec.HasField("schedule") or ENABLE in spec.annotations.labels:
        return False
    if mode_of(spec) in ("replicated", "global"):
        return True
    return schedule_of(stored) is None and spec.task != stored.spec.task


def _timing(service: Service) -> tuple[str, str] | None:
    schedule = schedule_of(service)
    return None if schedule is None or service.spec.stopped else (schedule.cron, schedule.time_zone)


def take_over(tables: ReadTables, service: Service, now: float) -> None:
    """Make `service` a scheduled job. Its unfinished tasks become its active run."""
    status = service.schedule_status
    status.label_zone = label_zone(tables) or ""
    service.job_status.SetInParent()
    service.ClearField("update_status")
    iteration = service.job_status.iteration.index
    if any(
        task.job_iteration.index == iteration
        and not is_one_off(task)
        and task.desired_state <= TaskState.TASK_STATE_COMPLETE
        and not is_terminal(task)
        for task in tables.tasks.by("service", service.id)
    ):
        status.active.CopyFrom(JobRun(iteration=iteration, started_at=timestamp(now)))
    plan_from(service, now)


def label_zone(tables: ReadTables) -> str | None:
    """Return the `TZ` of the deployed swarm-cronjob service, or None if it is not deployed or its zone is invalid."""
    deployed = tables.services.by("swarm_cronjob", True)
    if not deployed:
        return None
    variables = min(deployed, key=lambda service: service.id).spec.task.container.env
    zone = next((each.removeprefix("TZ=") for each in reversed(variables) if each.startswith("TZ=")), "")
    try:
        parse_zone(zone)
    except BadValue:
        return None
    return zone


def cron_of(service: Service) -> Cron | None:
    """Return the parsed schedule, or None if no runs are planned.

    Raises BadValue for a zone unknown to this manager.
    """
    timing = _timing(service)
    return None if timing is None else parse_cron(*timing)


def plan_from(service: Service, now: float) -> None:
    """Plan runs from `now` on.

    Earlier times are not caught up: they predate this schedule, or the service was stopped.
    """
    status = service.schedule_status
    status.ClearField("queued")
    plan_after(status, cron_of(service), max(now, seconds(status.planned_until)))


def plan_after(status: ScheduleStatus, cron: Cron | None, until: float) -> None:
    status.planned_until.CopyFrom(timestamp(until))
    status.ClearField("next_at")
    if cron is not None and (scheduled_time := cron.next_after(until)) is not None:
        status.next_at.seconds = scheduled_time


def begin_run(service: Service, now: float, planned: int | None) -> None:
    service.job_status.iteration.index += 1
    service.job_status.last_execution.CopyFrom(timestamp(now))
    run = JobRun(iteration=service.job_status.iteration.index, started_at=timestamp(now))
    if planned is not None:
        run.planned_at.seconds = planned
    service.schedule_status.active.CopyFrom(run)


def end_run(status: ScheduleStatus, state: JobRun.State.ValueType, now: float, why: str = "", code: int = 0) -> None:
    run = JobRun(state=state, ended_at=timestamp(now), message=why[:_MAX_MESSAGE], exit_code=code)
    run.MergeFrom(status.active)
    for field in ("active", "active_spec", "active_spec_version"):
        status.ClearField(field)
    if state == JobRun.STATE_SUCCEEDED:
        status.succeeded_at.CopyFrom(run.ended_at)
    _remember(status, run)


def pass_over(status: ScheduleStatus, state: JobRun.State.ValueType, planned: int, why: str) -> None:
    """Record a scheduled time that gets no run.

    Consecutive skips for the same reason share one history entry, so that they do not evict real runs.
    """
    run = JobRun(state=state, planned_at=timestamp(planned), message=why[:_MAX_MESSAGE])
    if status.history and (status.history[-1].state, status.history[-1].message) == (state, run.message):
        run.repeats = status.history.pop().repeats + 1
    _remember(status, run)


def _remember(status: ScheduleStatus, run: JobRun) -> None:
    history = status.history
    history.append(run)
    if len(history) > KEPT_RUNS:
        # Keep the last failure, because users will want its logs.
        failed = [index for index, one in enumerate(history) if one.state in (one.STATE_FAILED, one.STATE_TIMED_OUT)]
        del history[1 if failed == [0] else 0]


def refusal(tx: Transaction, op: Operation, service: Service) -> str:
    """Return why the caller (the schedule's owner) may not start a run, or an empty string if the run is allowed."""
    annotations = service.spec.annotations
    try:
        check_stack(op.caller_in(tx), stack_of(annotations), f"the service {annotations.name}")
    except PermissionDenied as error:
        return f"{error}; to take the schedule over: flota service update --force {shell_words(annotations.name)}"
    return ""


def store_status(tx: Transaction, changed: Service) -> None:
    """Store a service in which only the schedule status has changed."""
    if not changed.schedule_status.HasField("unchanged_since"):
        changed.schedule_status.unchanged_since.CopyFrom(changed.meta.version)
    tx.update(changed)


def based_on(stored: Service, version: Version | None) -> Version | None:
    """Return the client's `version` for the optimistic concurrency check, or None to skip the check.

    The check is skipped if only the schedule status has changed since the client read the service.
    """
    since = stored.schedule_status.unchanged_since.index
    return None if version is not None and 0 < since <= version.index <= stored.meta.version.index else version


def run_now(tx: Transaction, op: Operation, reference: str) -> Service:
    """Start a manual run of a scheduled job. Raises NotFound, PermissionDenied, FailedPrecondition."""
    stored = find(tx.services, "service", reference)
    name = stored.spec.annotations.name
    op.record("RunService", name)
    check_stack(op.caller_in(tx), stack_of(stored.spec.annotations), f"the service {name}")
    if not is_scheduled(stored):
        raise FailedPrecondition(
            f"service {name} has no schedule; to run its tasks again: flota service restart {shell_words(name)}; "
            f"to run a command once: flota run {shell_words(name)} COMMAND"
        )
    if stored.spec.stopped:
        raise FailedPrecondition(
            f"service {name} is stopped; to start it: " + offer(f"flota service start {shell_words(name)}")
        )
    if any(map(is_isolated, tx.clusters)):
        # The controller that would finish the run is suspended.
        raise FailedPrecondition("no scheduled job runs in a drill, or until `flota recover` has finished")
    changed = copy.deepcopy(stored)
    status = changed.schedule_status
    if status.HasField("active"):
        if (schedule_of(stored) or Schedule()).overlap != Schedule.OVERLAP_REPLACE:
            raise FailedPrecondition(f"run {run_name(status.active)} of service {name} is still going")
        end_run(status, JobRun.STATE_CANCELLED, op.now(), "replaced by a manual run")
    begin_run(changed, op.now(), None)
    store_status(tx, changed)
    return changed
