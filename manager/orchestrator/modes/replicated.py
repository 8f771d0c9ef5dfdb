"""Replicated services: keeps the number of live slots equal to the replica count. Pure.

Based on SwarmKit's manager/orchestrator/replicated.
"""

import itertools

from flota.manager.homes.placement import image_volumes
from flota.manager.operations.changes import Group
from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.model.task_version import version_for_new_slots
from flota.manager.orchestrator.model.tasks import with_desired_state
from flota.manager.orchestrator.modes.scale_down import slots_to_remove
from flota.manager.orchestrator.moves import relocation
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import by_slot, drop, fill, reconcile
from flota.manager.orchestrator.update import updater
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import STOP
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import TaskState

# The maximum number of slots that one decision fills, about 0.1 s of work. The next decision fills the rest.
BATCH_SIZE = 2000


def decide(service: Service, world: World) -> Decision:
    """Return the writes that move the service towards its spec."""
    decision = Decision()
    slots = by_slot(service, world.tables.tasks.by("service", service.id), per_node=False)
    live = [slot for slot in slots.values() if slot.live]
    dead = {slot.key: slot for slot in slots.values() if not slot.live}
    missing = replicas_of(service) - len(live)
    if missing > 0 and (version := version_for_new_slots(service, world.tables)) is not None:
        if missing > BATCH_SIZE:
            missing = BATCH_SIZE
            decision.wake(world.now)
        for key in lowest_free({slot.key for slot in live}, missing):
            dead.pop(key, None)
            wanted = "1 replica is" if replicas_of(service) == 1 else f"{replicas_of(service)} replicas are"
            why = f"{wanted} wanted, and slot {key} had no task"
            decision.groups.append(fill(version, key, world, why=why))
    elif missing < 0:
        cut = slots_to_remove(service, live, -missing, world)
        removed = {slot.key for slot in cut}
        live = [slot for slot in live if slot.key not in removed]
        remaining = Budget(service, live, world, decision)
        for slot in filter(remaining.may_remove, cut):
            why = f"scaled down to {replicas_of(service)}"
            decision.groups += _remove(service, slot, world, why, may_keep=len(slots) == 1)
    for slot in dead.values():
        decision.groups += _remove(service, slot, world, "", may_keep=True)
    budget = Budget(service, live, world, decision)
    unmoved = relocation.advance(service, live, world, decision, budget)
    at_rest = [slot for slot in unmoved if not reconcile(service, slot, world, decision, budget.acquire)]
    updater.decide(service, live, at_rest, world, decision, budget)
    return decision


def _remove(service: Service, slot: Slot, world: World, why: str, *, may_keep: bool) -> list[Group]:
    """Remove a slot's tasks. Those that the files in an image's VOLUME depend on are only stopped."""
    needed = image_volumes.needed_tasks(service, world.tables) if may_keep else set()
    if not any(task.id in needed for task in slot.tasks):
        return drop(service, slot.tasks, TaskState.TASK_STATE_REMOVE, world, why)
    stopped = drop(service, slot.tasks, TaskState.TASK_STATE_SHUTDOWN, world, why, STOP)
    if stopped or not slot.live:
        return stopped
    # The restart policy has given up. The slot must count as stopped, so that a scale-up fills it again.
    return [
        Group(service.id, update=[with_desired_state(slot.newest, slot.newest.desired_state, world.now, why, STOP)])
    ]


def lowest_free(taken: set[Key], count: int) -> list[int]:
    """The `count` lowest slot numbers from 1 that are not taken."""
    return list(itertools.islice((number for number in itertools.count(1) if number not in taken), count))
