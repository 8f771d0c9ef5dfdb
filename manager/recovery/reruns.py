"""Orders the reruns of a recovery (flota/specs/reruns.py). The orchestrator runs them. Pure."""

import copy

from flota.manager.clock import timestamp
from flota.manager.store import ReadTables, Transaction, tasks_of
from flota.model.task_states import REPLICAS
from flota.specs import reruns
from flota.specs.services.service_tasks import is_job
from flota.v1.objects_pb2 import Service
from flota.v1.recovery_pb2 import LostVolume, Recovery, Rerun
from flota.v1.types_pb2 import TaskState


def order(tx: Transaction, service_id: str, now: float) -> None:
    """Order the rerun of a held service whose restored data is outdated, or retry a rerun that has failed."""
    stored, recovery = tx.services.get(service_id), next(iter(tx.clusters)).recovery
    if stored is None or not _may_run_again(stored, recovery, tx) or reruns.is_pending(stored):
        return
    names = set(stored.rerun.data_services)
    if reruns.rerun_of(stored) is None:
        if not stored.HasField("recovery_hold"):
            return
        outdated = reruns.outdated_volumes(stored, tx.tasks.by("service", service_id), list(tx.services), recovery)
        if not (outdated := [one for one in outdated if one.done]):
            return
        users = filter(None, (tx.services.get(id) for one in outdated for id in one.service_ids))
        names = {one.spec.annotations.name for one in users}
    service = copy.deepcopy(stored)
    service.rerun.CopyFrom(Rerun(data_services=sorted(names), since=timestamp(now)))
    if reruns.is_awaited_job(service, tx.services):
        _begin_run(tx, service, now)
        service.rerun.job_run = reruns.run_of(service)
    tx.update(service)


def awaited_volumes(service: Service, recovery: Recovery, tables: ReadTables) -> list[LostVolume]:
    """Return the volumes whose age decides whether the service, or a job that it awaits, has a rerun."""
    return [
        volume
        for one in (service, *filter(None, map(tables.services.by_name, reruns.awaited_jobs(service))))
        if _may_run_again(one, recovery, tables)
        and (reruns.is_pending(one) or reruns.last_success(one, tables.tasks.by("service", one.id), tables.services))
        for volume in reruns.reachable_volumes(one, tables.services, recovery)
    ]


def _may_run_again(service: Service, recovery: Recovery, tables: ReadTables) -> bool:
    is_single_run = reruns.is_awaited_job(service, tables.services) and reruns.is_at_most_once(service, tables.stacks)
    return not (recovery.drill or is_single_run)


def _begin_run(tx: Transaction, job: Service, now: float) -> None:
    if is_job(job):
        job.job_status.iteration.index += 1
        job.job_status.last_execution.CopyFrom(timestamp(now))
        return
    # A one-shot service without a job mode has no runs. It starts again when its tasks are gone.
    for stored in list(tasks_of(tx, job.id, REPLICAS)):
        task = copy.deepcopy(stored)
        task.desired_state = TaskState.TASK_STATE_REMOVE
        tx.update(task)
