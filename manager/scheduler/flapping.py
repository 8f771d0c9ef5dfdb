"""Which tasks stay off nodes that were lost again and again. Pure."""

from dataclasses import replace

from flota.manager.scheduler.demand import Demand
from flota.manager.scheduler.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import is_canary

_NONE: frozenset[str] = frozenset()


def avoided_by(task: Task, nodes: NodeSet, tables: ReadTables, now: float) -> frozenset[str]:
    """A healthy task is not replaced by one on a flapping node, unless it runs on that node itself."""
    if task.node_id or not has_time(task):
        return _NONE
    flapping = nodes.flapping(now)
    former = tables.nodes.get(task.former_node_id)
    if task.moves and former is not None and (former.id in flapping or former.description.shutting_down):
        # It risks no more there than where it is.
        return _NONE
    return frozenset(flapping - {task.former_node_id})


def avoiding(demand: Demand, avoided: frozenset[str]) -> Demand:
    """The demand without these nodes, unless a volume binds the task."""
    return replace(demand, avoided=avoided) if avoided and not demand.homes else demand


def has_time(task: Task) -> bool:
    """Whether the task that it replaces runs on while it waits for a node."""
    return (task.standby or task.on_trial) and not is_canary(task)
