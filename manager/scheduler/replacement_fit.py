"""Decides whether an unplaced task would fit if the task that it replaces stopped (`Task.room_after`).

The orchestrator stops the old task based on this result alone. If several replacements on one node need more resources
than their predecessors hold, the node's free capacity is therefore promised to only one of them.
"""

from collections.abc import Callable

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import explain, first_refusal, fits_after
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.specs.networks.network_options import keeps_address
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState


def predecessor(task: Task, tables: ReadTables) -> Task | None:
    """Return the older task of the same slot that still holds a node."""
    if not task.replaces:
        return None
    placed = [
        other
        for other in tables.tasks.by("slot", (task.service_id, task.slot or task.node_id))
        if other.id != task.id and TaskState.TASK_STATE_ASSIGNED <= other.status.state <= TaskState.TASK_STATE_RUNNING
    ]
    wanted = (other for other in placed if other.desired_state <= TaskState.TASK_STATE_RUNNING)
    return next(wanted, next((other for other in placed if other.id == task.room_after), None))


def stops_first(task: Task) -> bool:
    """Whether the task may count on its predecessor's CPU and memory."""
    return not task.on_trial or bool(task.node_id)


def grows(demand: Demand, had: Demand) -> bool:
    """Whether a task reserves anything beyond what its predecessor had."""
    return demand.cpu > had.cpu or demand.memory > had.memory or demand.generic != had.generic


def waits_for_addresses(task: Task, tables: ReadTables) -> bool:
    """Whether a standby task needs its predecessor's IP addresses, because they are stable or the network is full."""
    if not task.standby or task.status.state != TaskState.TASK_STATE_NEW:
        return False
    if any(map(keeps_address, task.spec.networks)):
        return True
    old = predecessor(task, tables) if task.status.error else None
    return old is not None and old.spec.networks == task.spec.networks and old.endpoint.spec == task.endpoint.spec


class Successions:
    """Evaluates replacement tasks against the scheduler's view of the nodes."""

    def __init__(self, nodes: NodeSet, tables: ReadTables) -> None:
        self._nodes = nodes
        self._tables = tables
        # Node id → the task that was promised more capacity there than its predecessor holds.
        self._promised: dict[str, str] = {}

    def outlook(self, task: Task, why: str, demand_of: Callable[[Task], Demand]) -> tuple[str, str]:
        """Return the id of the task that must stop for `task` to fit ("" = none), and the reason why `task` waits.

        `why` is the reason from placement. A task without addresses has not been through placement.
        """
        old = predecessor(task, self._tables)
        if old is None:
            return "", why
        demand, nodes = demand_of(task), self._nodes
        if task.status.state == TaskState.TASK_STATE_NEW:
            infos = [info for info in nodes.nodes.values() if task.node_id in ("", info.id)]
            if any(first_refusal(demand, info, nodes) is None for info in infos):
                return old.id, f"waits for the addresses of task {old.id}"
            why = explain(demand, infos, nodes)
        if task.moves or not fits_after(old, demand, nodes, stops_first(task)):
            return "", why
        return old.id if not grows(demand, demand_of(old)) or self._promise(old.node_id, task) else "", why

    def _promise(self, node_id: str, task: Task) -> bool:
        holder = self._tables.tasks.get(self._promised.get(node_id, ""))
        waits = holder is not None and holder.status.state <= TaskState.TASK_STATE_PENDING
        if holder is not None and holder.id != task.id and waits and not self._nodes.holds(holder.id):
            return False
        self._promised[node_id] = task.id
        return True
