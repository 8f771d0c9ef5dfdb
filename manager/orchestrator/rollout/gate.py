"""Advances a new version through its gate (release command and canary), and cleans up the gate's tasks. Pure."""

import copy

from flota.manager.clocks.clock import timestamp
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.rollout import canary, release_command
from flota.manager.orchestrator.update.stalls import stall_for_others
from flota.manager.orchestrator.update.verdicts import is_overdue
from flota.manager.store import tasks_of
from flota.specs.rollout.updates import is_open
from flota.specs.task_states import REPLICAS, is_wanted
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate


def decide(service: Service, world: World, decision: Decision) -> None:
    """Add the writes for the gate's next step to `decision`."""
    if not service.HasField("gate"):
        return
    changed = service
    if gate_status.is_closed(service) and not update_status.has_failed(service):
        changed = _advance(_begun(service, world), world, decision)
    if changed is not service:
        decision.groups.insert(0, Group(service.id, update=[changed]))
    release_command.tidy(changed, world, decision)
    canary.tidy(changed, world, decision)


def _begun(service: Service, world: World) -> Service:
    is_begun = is_open(service)
    if is_begun and service.gate.HasField("since"):
        return service
    changed = copy.deepcopy(service if is_begun else update_status.begun(service, "update in progress", world.now))
    changed.gate.since.CopyFrom(timestamp(world.now))
    # `service stop` and `restart` replace the canaries, so the step starts over.
    changed.gate.ClearField("counted_since")
    return changed


def _advance(service: Service, world: World, decision: Decision) -> Service:
    if service.gate.stage == Gate.STAGE_WAITING:
        if gate_status.is_at_barrier(service, service.gate.step):
            return gate_status.telling(service, "waits for the other services of its stack's release", world.now)
        return _unless_new(gate_status.at_step(service, service.gate.step, "", world.now), world)
    if world.held and not release_command.has_begun(service, world) and not service.gate.HasField("counted_since"):
        service = gate_status.telling(service, f"waits for {world.held}", world.now)
        stall = stall_for_others(service, UpdatePlan.of(service), world)
        if is_overdue(service, stall.since, stall.limit, world, decision) and not update_status.is_paused(service):
            return release_command.fail(service, stall.reason, "", world, stall.cause)
        return service
    stage = release_command if service.gate.stage == Gate.STAGE_RELEASE else canary
    return _unless_new(stage.advance(service, world, decision), world)


def _unless_new(service: Service, world: World) -> Service:
    """Clear the update status of a new service once its gate opens. Its first tasks are then created as usual."""
    has_tasks = any(is_wanted(task) for task in tasks_of(world.tables, service.id, REPLICAS))
    return service if gate_status.is_closed(service) or has_tasks else update_status.without_tasks(service, world.now)
