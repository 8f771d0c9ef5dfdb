"""Jobs: tasks that run to completion, either a fixed number of times or once on every node. Pure.

Each update of a job begins a new iteration, and the tasks of older iterations are removed (runs.py keeps those of a
scheduled job). Job tasks have the desired state COMPLETE. A slot whose task failed and may not be restarted stays empty
for the rest of the iteration. Slots are numbered from 1. Otherwise based on SwarmKit's manager/orchestrator/jobs.
"""

from flota.manager.orchestrator.model.decisions import Decision, Key, Slot, World
from flota.manager.orchestrator.model.tasks import is_active, must_leave
from flota.manager.orchestrator.modes.replicated import lowest_free
from flota.manager.orchestrator.supervision.disruption import Budget
from flota.manager.orchestrator.supervision.slots import by_slot, drop, fill, give_up, reconcile
from flota.manager.store import tasks_of
from flota.specs.constraints import placement_selects
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_desired_to_run, occupies_node
from flota.specs.services.service_tasks import is_scheduled
from flota.specs.task_states import ORCHESTRATED, is_terminal
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState


def decide_replicated(service: Service, world: World) -> Decision:
    """Run up to `max_concurrent` tasks at a time until `total_completions` have completed."""
    decision = Decision()
    budget = Budget(service, (), world, decision)
    slots = _slots(service, world, decision, per_node=False)
    if _stops_earlier_run(service, decision):
        return decision
    complete = [slot for slot in slots.values() if _is_complete(slot)]
    open_slots = [slot for slot in slots.values() if slot.live and not _is_complete(slot)]
    going = [slot for slot in open_slots if is_desired_to_run(slot.live[0])]
    given_up = len(open_slots) - len(going)
    for slot in going:
        reconcile(service, slot, world, decision, budget.acquire)
    job = service.spec.replicated_job
    total = job.total_completions
    room = (job.max_concurrent or total) - len(going)
    missing = total - len(complete) - len(going) - given_up
    taken = {slot.key for slot in complete + open_slots}
    for key in lowest_free(taken, max(0, min(room, missing))):
        why = f"{len(complete)} of {total} have completed, {len(going)} are under way"
        decision.groups.append(fill(service, key, world, why=why))
    return decision


def decide_global(service: Service, world: World) -> Decision:
    """Run the job once on every available node that matches the constraints and platforms."""
    decision = Decision()
    budget = Budget(service, (), world, decision)
    slots = _slots(service, world, decision, per_node=True)
    if _stops_earlier_run(service, decision):
        return decision
    for node in world.tables.nodes:
        slot = slots.pop(node.id, None)
        if (slot is not None and _is_complete(slot)) or node.id in world.undecided:
            continue
        if must_leave(node) or not placement_selects(service.spec, node):
            if slot is not None:
                give_up(service, slot, world, decision, budget.acquire, "")
        elif slot is not None and slot.live:
            reconcile(service, slot, world, decision, budget.acquire)
        elif is_active(node):
            why = f"{node_name(node)} has not completed this run"
            decision.groups.append(fill(service, node.id, world, why))
    for slot in slots.values():
        decision.groups += drop(service, slot.tasks, TaskState.TASK_STATE_REMOVE, world)
    return decision


def _slots(service: Service, world: World, decision: Decision, per_node: bool) -> dict[Key, Slot]:
    iteration = service.job_status.iteration.index
    current: list[Task] = []
    for task in tasks_of(world.tables, service.id, ORCHESTRATED):
        if task.job_iteration.index == iteration:
            current.append(task)
        elif not is_scheduled(service):
            decision.groups += drop(service, [task], TaskState.TASK_STATE_REMOVE, world)
    slots = by_slot(service, current, per_node)
    for slot in slots.values():
        if _is_complete(slot):
            # A task that was presumed lost has completed after all, so stop its replacement.
            needless = [task for task in slot.live if not is_terminal(task)]
            decision.groups += drop(service, needless, TaskState.TASK_STATE_SHUTDOWN, world, "its work is done")
    return slots


def _stops_earlier_run(service: Service, decision: Decision) -> bool:
    """Whether the decision stops a task of an earlier run.

    The stop must be committed before new tasks are created. Otherwise they would not wait for that task to exit.
    """
    tasks = (obj for group in decision.groups for obj in group.update if isinstance(obj, Task))
    return any(occupies_node(task) and task.job_iteration.index != service.job_status.iteration.index for task in tasks)


def _is_complete(slot: Slot) -> bool:
    return any(task.status.state == TaskState.TASK_STATE_COMPLETE for task in slot.tasks)
