"""Problems of jobs and scheduled runs."""

from collections.abc import Sequence
from typing import NamedTuple

from flota.manager.clocks.clock import seconds
from flota.manager.orchestrator.rollout.dependencies import unmet_dependencies
from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, each_service
from flota.manager.problems.rules.deploys import can_go_back
from flota.manager.store import ReadTables, tasks_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, Wording, joined, offer, quoting
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.specs.rollout.lifecycle import is_unschedulable
from flota.specs.services.schedules import FAILURES, last_result, run_name, state_word
from flota.specs.services.service_tasks import given_up, is_job, is_scheduled, quoting_task, reason
from flota.specs.stacks.stack_releases import ways_out_of_failed_job
from flota.specs.task_states import ORCHESTRATED, is_terminal
from flota.v1.objects_pb2 import Service, Task
from flota.v1.schedules_pb2 import JobRun
from flota.v1.stack_pb2 import Release, Stack
from flota.v1.types_pb2 import TaskState

# Seconds after which a run that causes later ones to be skipped counts as hanging.
_RUN_TIMEOUT = 3600.0
# Seconds for which a job may wait for a node, for example because other jobs have reserved the resources.
_PLACEMENT_TIMEOUT = 600.0

JOB_FAILED = Code(
    "job-failed",
    "run",
    WARNING,
    meaning="A job has failed, or has found no node for ten minutes. For a scheduled job, this also covers runs that "
    "time out, are missed or refused, keep being skipped or cancelled, or wait for a failed job.",
    remedy="Read `flota logs SERVICE`. The problem clears when a run succeeds; `flota service run SERVICE` starts one.",
    short_id=True,
)


@each_service
def failed_jobs(view: View, service: Service) -> Findings:
    if not is_job(service) or service.spec.stopped:
        return
    name, tasks = service.spec.annotations.name, tasks_of(view.store, service.id, ORCHESTRATED)
    if why := _why_unplaced(service, tasks, view.now):
        yield JOB_FAILED.problem(
            service, f"job {name} cannot start", offer(f"flota service explain {shell_words(name)}"), reason=why
        )
        return
    if (failed := failed_dependency(view.store, service, view.now)) is not None:
        text, why = _failure(view.store, failed, view.now)
        text = f"job {name} cannot start, because {text}"
        yield JOB_FAILED.problem(service, text, _fix(view, failed), reason=why, cause=JOB_FAILED.id_of(failed))
    elif (failure := _failure(view.store, service, view.now)).text:
        yield JOB_FAILED.problem(service, failure.text, _fix(view, service), reason=failure.reason)
    elif is_scheduled(service) and (last_result(service.schedule_status) or JobRun()).state != JobRun.STATE_SUCCEEDED:
        yield JOB_FAILED.undecided(service)


class _Failure(NamedTuple):
    text: str = ""
    reason: Wording = ""


def _failure(tables: ReadTables, job: Service, now: float) -> _Failure:
    """Describe the failure of the job's last run. Its text is empty if it has not failed."""
    tasks = tasks_of(tables, job.id, ORCHESTRATED)
    if is_scheduled(job):
        return _failed_run(job, tasks, now)
    if failed := given_up(job, tasks):
        return _Failure(f"job {job.spec.annotations.name} failed", quoting_task(reason(failed[0]), failed[0]))
    return _Failure()


def _fix(view: View, job: Service) -> Diagnostic:
    name, stack = job.spec.annotations.name, view.store.stacks.by_name(Subject.of(job).stack) or Stack()
    holds_release = stack.release.state == Release.STATE_HELD and stack.release.failed_service_id == job.id
    # A followed stack has the problem release-held.
    if holds_release and view.store.followed_stacks.by_name(stack.name) is None:
        ways = ways_out_of_failed_job(stack.name, is_followed=False, can_go_back=can_go_back(view, stack.name))
        return joined([offer(f"flota logs {shell_words(name)}"), *ways])
    again = "run" if is_scheduled(job) else "update --force"
    return (
        offer(f"flota logs {shell_words(name)}")
        + "; to run it again: "
        + offer(f"flota service {again} {shell_words(name)}")
    )


def failed_dependency(tables: ReadTables, service: Service, now: float) -> Service | None:
    """Return a failed job that a scheduled job waits for, directly or through other services that wait."""
    waiting = [service] if service.waits_for and is_scheduled(service) else []
    seen = {service.id}
    while waiting:
        for name, _ in unmet_dependencies(waiting.pop(), tables):
            other = tables.services.by_name(name)
            if other is None or other.id in seen:
                continue
            seen.add(other.id)
            if other.waits_for:
                waiting.append(other)
            elif is_job(other) and _failure(tables, other, now).text:
                return other
    return None


def _why_unplaced(service: Service, tasks: Sequence[Task], now: float) -> Wording:
    """Return why all unfinished tasks of the job have been unschedulable for _PLACEMENT_TIMEOUT, or "".

    The timeout restarts whenever a task ends, so a job that runs its tasks in batches is not reported.
    """
    current = [task for task in tasks if task.job_iteration == service.job_status.iteration]
    waiting = [
        task for task in current if task.desired_state <= TaskState.TASK_STATE_COMPLETE and not is_terminal(task)
    ]
    if not waiting or not all(map(is_unschedulable, waiting)):
        return ""
    ends = (seconds(task.status.applied_at) for task in current if is_terminal(task))
    last_progress = max([*ends, *(seconds(task.meta.created_at) for task in waiting)])
    return quoting_task(reason(waiting[0]), waiting[0]) if now - last_progress >= _PLACEMENT_TIMEOUT else ""


def _failed_run(service: Service, tasks: Sequence[Task], now: float) -> _Failure:
    status, name = service.schedule_status, service.spec.annotations.name
    last = last_result(status)
    if last is not None and last.state == JobRun.STATE_MISSED and status.HasField("active"):
        # The active run makes up for the missed one.
        return _Failure()
    if last is not None and last.state in FAILURES:
        why = quoting(last.message, *(diagnostic_of_status(task.status) for task in tasks))
        return _Failure(f"run {run_name(last)} of job {name} {state_word(last)}", why)
    skips = bool(status.history) and status.history[-1].state == JobRun.STATE_SKIPPED
    if skips and status.HasField("active") and now - seconds(status.active.started_at) >= _RUN_TIMEOUT:
        return _Failure(f"run {run_name(status.active)} of job {name} does not end, and later runs are skipped")
    results = [run.state for run in status.history if run.HasField("started_at")][-3:]
    if results == [JobRun.STATE_CANCELLED] * 3:
        return _Failure(f"the last three runs of job {name} were cancelled before their end")
    return _Failure()
