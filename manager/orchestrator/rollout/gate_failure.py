"""Fails an update at its gate, before any task was replaced. Pure."""

from flota.manager.operations.updates import update_status
from flota.manager.operations.updates.update_status import TASK_FAILED, Cause
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.model.update_failure import fail_update
from flota.specs.messages.diagnostics import Wording
from flota.v1.objects_pb2 import Service


def failed(
    service: Service,
    failure: Wording,
    task_id: str,
    world: World,
    cause: Cause = TASK_FAILED,
    *,
    roll_back: bool = True,
) -> Service:
    """Return the service with its update rolled back or paused."""
    if update_status.is_paused(service):
        service = update_status.resumed(service, world.now)
    because = f"before any task was replaced: {failure}"
    changed = fail_update(service, because, failure, task_id, world, cause, roll_back=roll_back)
    changed.gate.verdict, changed.gate.percent = str(failure), 0
    return changed
