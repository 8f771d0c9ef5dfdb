"""Decides which tasks avoid flapping nodes. Pure."""

from dataclasses import replace

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.specs.task_states import is_canary
from flota.v1.objects_pb2 import Task

_NONE: frozenset[str] = frozenset()


def avoided_by(task: Task, nodes: NodeSet, tables: ReadTables, now: float) -> frozenset[str]:
    """Return the flapping nodes that the replacement of a healthy task must avoid, except that task's own node."""
    if task.node_id or not has_time(task):
        return _NONE
    flapping = nodes.flapping(now)
    former = tables.nodes.get(task.former_node_id)
    if task.moves and former is not None and (former.id in flapping or former.description.shutting_down):
        # The task's current node is just as unreliable, so nothing needs to be avoided.
        return _NONE
    return frozenset(flapping - {task.former_node_id})


def avoiding(demand: Demand, avoided: frozenset[str]) -> Demand:
    """Return the demand with these nodes excluded, unless a volume binds the task."""
    return replace(demand, avoided=avoided) if avoided and not demand.homes else demand


def has_time(task: Task) -> bool:
    """Whether the task's predecessor keeps running while the task waits for a node."""
    return (task.standby or task.on_trial) and not is_canary(task)
