"""Fails an update: rolls it back if that is wanted and the swarm allows it, and else pauses it. Pure."""

from flota.manager.operations.updates import rollback_volumes, update_status
from flota.manager.operations.updates.update_status import Cause
from flota.manager.orchestrator.model.decisions import World
from flota.manager.store import tasks_of
from flota.specs.messages.diagnostics import Wording
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import Service


def fail_update(
    service: Service, because: str, failure: Wording, task_id: str, world: World, cause: Cause, *, roll_back: bool
) -> Service:
    return update_status.failed(
        service,
        because,
        failure,
        task_id,
        world.now,
        replicas=tasks_of(world.tables, service.id, REPLICAS),
        roll_back=roll_back,
        refusal=world.rollback_refusal(service) if roll_back else "",
        cause=cause,
        has_previous_volumes=rollback_volumes.has_previous(service, world.tables),
    )
