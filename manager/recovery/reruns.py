"""Orders the reruns of a recovery (flota/specs/stacks/reruns.py). The orchestrator runs them. Pure."""

import copy

from flota.manager.clocks.clock import timestamp
from flota.manager.store import Transaction, tasks_of
from flota.specs.services.service_tasks import is_job
from flota.specs.stacks import reruns
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import Service
from flota.v1.recovery_pb2 import Rerun
from flota.v1.types_pb2 import TaskState


def order(tx: Transaction, service_id: str, now: float) -> None:
    """Order the rerun of a held service whose restored data is outdated, or retry a rerun that has failed."""
    stored, recovery = tx.services.get(service_id), next(iter(tx.clusters)).recovery
    if stored is None or recovery.drill or reruns.is_pending(stored):
        return
    if not reruns.may_run_again(stored, tx.services, tx.stacks):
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
