"""Ends the runs that were active in a swarm's backup. They may have finished before the swarm was lost. Pure."""

import copy

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.services import runs
from flota.manager.store import Transaction
from flota.specs.errors import BadValue
from flota.specs.services.service_tasks import is_job, is_scheduled
from flota.specs.task_states import RELEASE_SLOT, is_one_off, is_terminal
from flota.v1.objects_pb2 import Service, Task
from flota.v1.recovery_pb2 import Recovery
from flota.v1.schedules_pb2 import JobRun
from flota.v1.store_pb2 import StoreSnapshot
from flota.v1.types_pb2 import RestartPolicy, TaskState

_UNKNOWN = "outcome unknown: it was active in the backup from which the swarm was recovered"
_UNKNOWN_START = "outcome unknown: it may have run after the backup from which the swarm was recovered"


def end_interrupted_runs(state: StoreSnapshot, now: float) -> None:
    """Change `state` in place. The restart policy then decides whether a task that was ended is replaced."""
    services = {one.service.id: one.service for one in state.objects if one.HasField("service")}
    for task in (one.task for one in state.objects if one.HasField("task")):
        service = services.get(task.service_id)
        if service is not None and (is_job(service) or is_one_off(task) or task.slot == RELEASE_SLOT):
            _end_task(task, now)
    for service in filter(is_scheduled, services.values()):
        status = service.schedule_status
        began_with = status.active_spec if status.HasField("active_spec") else service.spec
        if status.HasField("active") and began_with.task.restart.condition == RestartPolicy.CONDITION_NONE:
            runs.end_run(status, JobRun.STATE_FAILED, now, _UNKNOWN)
        if service.spec.task.restart.condition == RestartPolicy.CONDITION_NONE:
            _skip_due_runs(service, now)


def inherit_runs(tx: Transaction, service: Service, recovery: Recovery) -> None:
    """Reassign a global job's tasks from lost nodes to their replacements, so that the job does not run again there.

    This applies only to unscheduled jobs with the restart condition `none`.
    """
    is_at_most_once = service.spec.task.restart.condition == RestartPolicy.CONDITION_NONE
    if not (is_at_most_once and service.spec.HasField("global_job")) or is_scheduled(service):
        return
    replacements = {one.id: one.replacement_id for one in recovery.nodes}
    for stored in tx.tasks.by("service", service.id):
        if node_id := replacements.get(stored.node_id):
            task = copy.deepcopy(stored)
            task.node_id = node_id
            tx.update(task)


def _end_task(task: Task, now: float) -> None:
    if is_terminal(task):
        return
    task.desired_state = max(task.desired_state, TaskState.TASK_STATE_SHUTDOWN)
    task.ClearField("set_aside")
    status = task.status
    status.state, status.lost, status.error = TaskState.TASK_STATE_FAILED, True, _UNKNOWN
    status.ClearField("causes")
    for stamp in (status.timestamp, status.applied_at):
        stamp.CopyFrom(timestamp(now))


def _skip_due_runs(service: Service, now: float) -> None:
    """Skip the runs that became due after the backup, because the lost swarm may have run them."""
    status = service.schedule_status
    if 0 < (due := status.queued.seconds or status.next_at.seconds) <= now:
        runs.pass_over(status, JobRun.STATE_MISSED, due, _UNKNOWN_START)
        try:
            runs.plan_from(service, now)
        except BadValue:
            # This machine lacks the time zone, which the schedule's controller reports.
            status.planned_until.CopyFrom(timestamp(now))
