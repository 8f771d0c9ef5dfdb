"""Clears a slot for its maintenance task (`flota run --volumes SERVICE.SLOT`). Pure.

The slot's tasks are stopped, and one replacement is created at once. The scheduler gives it no node until the
maintenance task has ended (homes/placement/maintenance.py), so nothing has to be resumed afterwards.
"""

import math

from flota.manager.clocks.clock import timestamp
from flota.manager.homes.placement import maintenance
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import RESTART, short
from flota.manager.orchestrator.model.decisions import Slot, World
from flota.manager.orchestrator.model.task_version import awaits_gate
from flota.manager.orchestrator.model.tasks import is_gone, with_desired_state
from flota.manager.orchestrator.supervision.restart import link_replacement, waits
from flota.manager.orchestrator.supervision.slots import by_slot, new_replacement_task
from flota.specs.rollout.lifecycle import Phase, classify, is_desired_to_run
from flota.specs.rollout.slots import is_global, name_of
from flota.specs.services.service_tasks import is_idle
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import RestartPolicy, TaskState


def clear_slots(service: Service, world: World) -> list[Group]:
    """Return the writes that leave each slot under maintenance with one task, which has no node and no delay."""
    if is_idle(service):
        return []
    groups = []
    for run in maintenance.unfinished(world.tables):
        if run.service_id != service.id or not maintenance.keeps_slot(run, world.tables):
            continue
        tasks = world.in_slot(service.id, maintenance.slot_of(run))
        for slot in by_slot(service, tasks, per_node=is_global(service)).values():
            if any(maintenance.conflicts(run, task, world.tables) and _is_replaced(task, world) for task in slot.live):
                groups.append(_replace(service, slot, run, world))
    return [group for group in groups if len(group)]


def _is_replaced(task: Task, world: World) -> bool:
    """Whether a live task has a node, waits for a restart delay, or has used up its slot's restart attempts."""
    if is_desired_to_run(task):
        return not is_gone(task, world.node(task.node_id)) or waits(task, world.now)
    return classify(task) is Phase.FAILED and task.spec.restart.condition != RestartPolicy.CONDITION_NONE


def _replace(service: Service, slot: Slot, run: Task, world: World) -> Group:
    why = f"{name_of(run)} has {maintenance.storage_name(run, world.tables)}"
    wanted = filter(is_desired_to_run, slot.live)
    group = Group(service.id)
    group.update += [with_desired_state(task, TaskState.TASK_STATE_SHUTDOWN, world.now, why) for task in wanted]
    # An update may have put a second task into the slot. It begins again from the version that the slot had.
    old = slot.live[0]
    if not awaits_gate(service, old, world.tables):
        successor = new_replacement_task(service, old, world, f"replaces {short(old.id)}: {why}", RESTART)
        link_replacement(successor, old)
        successor.not_before.CopyFrom(timestamp(math.floor(world.now)))
        # The slot stays in its crash loop until a task has shown that the repair worked.
        successor.restarts.short_runs = old.restarts.short_runs
        group.create.append(successor)
    return group
