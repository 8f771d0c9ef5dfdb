"""Global services: one task on every available node that matches the constraints and platforms. Pure.

A task's node is fixed at creation, and the scheduler only checks that the task fits. Based on SwarmKit's
manager/orchestrator/global, which ignores platforms and so leaves a pending task on each node of another platform.
"""

from flota.manager.orchestrator.model.decisions import Decision, Slot, World
from flota.manager.orchestrator.model.task_version import awaits_update, version_for_new_slots
from flota.manager.orchestrator.model.tasks import is_active, must_leave
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import by_slot, drop, end_trials, fill, give_up, reconcile
from flota.manager.orchestrator.update import updater
from flota.specs.constraints import placement_selects
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import TaskState


def decide(service: Service, world: World) -> Decision:
    """Return the writes that move the service towards one task per eligible node."""
    decision = Decision()
    slots = by_slot(service, world.tables.tasks.by("service", service.id), per_node=True)
    budget = Budget(service, list(slots.values()), world, decision)
    live, at_rest = [], []
    version = version_for_new_slots(service, world.tables)
    for node in world.tables.nodes:
        slot = slots.pop(node.id, None)
        fits = placement_selects(service.spec, node) or (slot is not None and awaits_update(service, slot.live, node))
        if must_leave(node) or not fits:
            if slot is not None:
                why = "its node does not take the service's tasks any longer"
                give_up(service, slot, world, decision, budget.acquire, why)
            continue
        if node.id in world.undecided:
            continue
        if not is_active(node):
            # A paused node gets no new tasks or updates, but an existing replacement task may still start.
            if slot is not None and not end_trials(service, slot, world, decision):
                waiting = [task for task in slot.live if task.desired_state == TaskState.TASK_STATE_READY]
                reconcile(service, Slot(slot.key, slot.tasks, waiting), world, decision, budget.acquire)
            continue
        if slot is None or not slot.live:
            if version is not None and placement_selects(version.spec, node):
                why = f"{node_name(node)} takes tasks and fulfils the constraints"
                decision.groups.append(fill(version, node.id, world, why))
            continue
        live.append(slot)
        if not reconcile(service, slot, world, decision, budget.acquire):
            at_rest.append(slot)
    for slot in slots.values():
        # The node was removed, so no worker will report that these tasks have stopped.
        decision.groups += drop(service, slot.tasks, TaskState.TASK_STATE_REMOVE, world)
    updater.decide(service, live, at_rest, world, decision, budget)
    return decision
