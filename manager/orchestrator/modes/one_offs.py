"""Shuts down the one-off tasks of `flota run` and `flota debug`, which control/one_offs.py creates. Pure.

A one-off task may be a database migration. It is therefore never replaced, and keeps running when its service is
updated, scaled, stopped or put to sleep. Its node stops it when its client disconnects (worker/tasks/clients.py).
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement.maintenance import moved_home
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.tasks import is_over_for_good
from flota.manager.orchestrator.supervision.lost_nodes.replacing import lost_at
from flota.manager.orchestrator.supervision.slots import drop
from flota.manager.store import tasks_of
from flota.specs.rollout.lifecycle import is_desired_to_run, is_down, was_assigned
from flota.specs.rollout.slots import name_of
from flota.specs.task_states import ONE_OFFS, is_maintenance, is_one_off, is_terminal
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import NodeAvailability, TaskState

# Seconds that a task waits for a node. A command that starts hours later would surprise its user.
PLACEMENT_TIMEOUT = 60.0


def tidy(service: Service, world: World, decision: Decision) -> None:
    """Shut down the service's one-off tasks that have finished or cannot continue."""
    for task in tasks_of(world.tables, service.id, ONE_OFFS):
        if is_desired_to_run(task) and (why := _why_over(service, task, world, decision)):
            decision.groups += drop(service, [task], TaskState.TASK_STATE_SHUTDOWN, world, why)


def waits_for(tasks: Iterable[Task]) -> str:
    """Describe the one-off task for whose volume the whole service waits. Empty if there is none."""
    for task in filter(is_one_off, tasks):
        if task.one_off.sole_volumes and not is_terminal(task) and not is_maintenance(task):
            return f"the end of {name_of(task)}, which has volume {task.one_off.sole_volumes[0]}"
    return ""


def _why_over(service: Service, task: Task, world: World, decision: Decision) -> str:
    if is_terminal(task):
        return "it has ended"
    if is_maintenance(task) and (why := _why_slot_goes_on(service, task, world, decision)):
        return why
    if not was_assigned(task):
        timeout = PLACEMENT_TIMEOUT
        if is_maintenance(task):
            # The slot's task has to stop first.
            timeout += task.spec.container.stop_grace_period.seconds
        deadline = max(seconds(task.meta.created_at), world.tables.waits_restart_at) + timeout
        return f"it got no node within {timeout:g} s" if decision.has_passed(deadline, world) else ""
    node = world.node(task.node_id)
    if node is None or is_over_for_good(task, node):
        return "its node was lost"
    return "its node is drained" if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN else ""


def _why_slot_goes_on(service: Service, task: Task, world: World, decision: Decision) -> str:
    """Return why a maintenance task gives up its slot: a replica in its place would be replaced on another node."""
    if moved := moved_home(task, world.tables):
        return f"volume {moved.name} is on {moved.hostname} now"
    node = world.node(task.node_id)
    if node is not None and is_down(node) and decision.has_passed(lost_at(service, node, world.cluster), world):
        return "its node was lost"
    return ""
