"""Manages the tasks of a scheduled job's active and past runs. Pure.

controllers/schedules/ starts and ends runs. A run keeps the spec that it started with, and follows the rules in
jobs.py.
"""

import copy

from flota.manager.operations.changes import Group
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.task_history import limit_for
from flota.manager.orchestrator.modes import jobs
from flota.manager.orchestrator.supervision.restart import may_start_at
from flota.manager.orchestrator.supervision.slots import drop
from flota.manager.store import tasks_of
from flota.specs.services.schedules import RETRIES, label_replicas, run_name
from flota.specs.task_states import ORCHESTRATED, is_one_off
from flota.v1.objects_pb2 import Service, Task
from flota.v1.schedules_pb2 import JobRun
from flota.v1.types_pb2 import TaskState

# The environment variable with the run's name. Retries get the same value, so a program can detect work already done.
RUN_VARIABLE = "FLOTA_RUN"


def decide(service: Service, world: World) -> Decision:
    """Stop the remaining tasks of earlier runs, then reconcile the active run."""
    if retired := retire(service, world):
        return Decision(retired)
    status = service.schedule_status
    if not status.HasField("active"):
        return Decision()
    tasks = tasks_of(world.tables, service.id, ORCHESTRATED)
    has_begun = any(task.job_iteration.index == status.active.iteration for task in tasks)
    # Runs never overlap, whatever slots and nodes their tasks have.
    if not has_begun and (at := may_start_at(Task(), tasks, world.node, world.tables.waits_restart_at)) > world.now:
        waiting = Decision()
        waiting.wake(at)
        return waiting
    job = as_job(service)
    return (jobs.decide_global if job.spec.HasField("global_job") else jobs.decide_replicated)(job, world)


def as_job(service: Service) -> Service:
    """Return a temporary service that describes the active run as an ordinary job. The result is never stored."""
    status = service.schedule_status
    changed = status.HasField("active_spec")
    job = Service(
        id=service.id,
        spec=status.active_spec if changed else service.spec,
        spec_version=status.active_spec_version if changed else service.spec_version,
        job_status=service.job_status,
        shipped_times=service.shipped_times,
    )
    job.schedule_status.SetInParent()
    spec = job.spec
    if spec.HasField("global"):
        spec.global_job.SetInParent()
    elif spec.HasField("replicated"):
        spec.replicated_job.total_completions = label_replicas(spec.annotations.labels) or 1
    spec.task.restart.max_attempts = spec.task.restart.max_attempts or RETRIES
    spec.task.container.env.insert(0, f"{RUN_VARIABLE}={run_name(status.active)}")
    return job


def retire(service: Service, world: World) -> list[Group]:
    """Stop the tasks of finished runs. Tasks of the newest runs and of the last failed run are kept for their logs."""
    status = service.schedule_status
    started = [run for run in status.history if run.HasField("started_at")]
    failed = [run for run in started if run.state in (JobRun.STATE_FAILED, JobRun.STATE_TIMED_OUT)]
    limit = limit_for(world.cluster, None)
    kept = {run.iteration: run for run in (*(started if limit < 0 else started[-max(1, limit) :]), *failed[-1:])}
    active = status.active.iteration if status.HasField("active") else None
    groups: list[Group] = []
    for task in world.tables.tasks.by("service", service.id):
        if task.job_iteration.index == active or is_one_off(task):
            continue
        if (run := kept.get(task.job_iteration.index)) is None:
            groups += drop(service, [task], TaskState.TASK_STATE_REMOVE, world)
        elif task.HasField("set_aside"):
            # Clear the presumed-lost mark, so that the worker stops the task when it reconnects.
            released = copy.deepcopy(task)
            released.ClearField("set_aside")
            groups.append(Group(service.id, update=[released]))
        else:
            groups += drop(service, [task], TaskState.TASK_STATE_SHUTDOWN, world, run.message or "its run is over")
    return groups
