"""Pause, resume and promote the update of a service, inside a transaction."""

from flota.manager.operations.admission.service_admission import service_to_change
from flota.manager.operations.operation import Operation
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition
from flota.specs.rollout.canaries import comparison
from flota.specs.services.service_tasks import (
    is_job,
    is_outdated,
)
from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate


def pause_update(tx: Transaction, op: Operation, reference: str) -> Service:
    """Pause the update or rollback in progress, unless it is already paused. Raises NotFound, FailedPrecondition."""
    stored = service_to_change(tx, op, "PauseUpdate", reference)
    if update_status.is_paused(stored):
        return stored
    service = stored
    if not update_status.is_under_way(stored):
        if not _is_about_to_update(tx, stored) and not gate_status.is_closed(stored):
            raise FailedPrecondition(f"service {stored.spec.annotations.name} has no update in progress to pause")
        service = update_status.begun(stored, "update in progress", op.now())
    changed = update_status.paused(service, op.now())
    tx.update(changed)
    return changed


def _is_about_to_update(tx: Transaction, service: Service) -> bool:
    """Whether the service has outdated tasks that the orchestrator has yet to look at."""
    return not is_job(service) and any(
        is_wanted(task) and is_outdated(service, task, tx.nodes.get(task.node_id))
        for task in tx.tasks.by("service", service.id)
    )


def resume_update(tx: Transaction, op: Operation, reference: str) -> Service:
    """Resume a paused update or rollback, unless it is already running. Raises NotFound, FailedPrecondition."""
    stored = service_to_change(tx, op, "ResumeUpdate", reference)
    if update_status.is_under_way(stored):
        return stored
    if not update_status.is_paused(stored):
        raise FailedPrecondition(f"service {stored.spec.annotations.name} has no paused update to resume")
    changed = update_status.resumed(stored, op.now())
    tx.update(changed)
    return changed


def promote_update(tx: Transaction, op: Operation, reference: str, one_step: bool) -> Service:
    """Accept a service's canary, or only its present step. Raises NotFound, FailedPrecondition."""
    service = service_to_change(tx, op, "PromoteUpdate", reference)
    name, gate = service.spec.annotations.name, service.gate
    if gate.stage == Gate.STAGE_WAITING:
        return move_barrier(tx, service, Gate.STAGE_OPEN)
    if gate.stage != Gate.STAGE_CANARY:
        why = "its release command has not succeeded" if gate.stage else "it has none"
        raise FailedPrecondition(f"the canary of service {name} cannot be promoted: {why}")
    if update_status.is_paused(service):
        service = update_status.resumed(service, op.now())
    step = gate.step + 1 if one_step else len(service.spec.canary.steps)
    changed = gate_status.at_step(service, step, f"promoted by a user: {comparison(gate)}", op.now())
    tx.update(changed)
    return changed


def move_barrier(tx: Transaction, service: Service, barrier: Gate.Stage.ValueType) -> Service:
    """Set the last rollout stage that the service may pass. Does nothing if its rollout gate is already open."""
    changed = Service()
    changed.CopyFrom(service)
    if gate_status.is_closed(service) and service.gate.barrier != barrier:
        changed.gate.barrier = barrier
        tx.update(changed)
    return changed
