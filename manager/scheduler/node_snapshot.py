"""A one-time copy of the scheduler's view of the nodes, for explanations and rebalancing.

The scheduler's own view belongs to its loop, so what-if questions use a separate one. It is built from a single state
of the store, in slices, so that the event loop is not blocked.
"""

import asyncio
from dataclasses import dataclass

from flota.manager.scheduler.affinity import Affinities
from flota.manager.scheduler.demand import SPREAD, Demand, FindNetwork
from flota.manager.scheduler.nodes import NodeSet
from flota.manager.store import ReadTables
from flota.manager.volumes import homes
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState

# Objects to process before yielding to the event loop: about 5 ms of work.
_SLICE = 1000


@dataclass
class NodeSnapshot:
    """All nodes, what is free on each, and the affinities of services."""

    nodes: NodeSet
    affinities: Affinities
    strategy: int = SPREAD
    find_network: FindNetwork = lambda network_id: None
    tables: ReadTables | None = None

    def demand_of(self, task: Task) -> Demand:
        """Return the task's requirements on a node."""
        demand = self.affinities.of(task, Demand.of(task, self.strategy, self.find_network))  # type: ignore[arg-type]
        return demand if self.tables is None else homes.bound(demand, task, self.tables)


async def snapshot_of(tables: ReadTables) -> NodeSnapshot:
    """Build a snapshot from the current state of the tables."""
    nodes, services, tasks = list(tables.nodes), list(tables.services), list(tables.tasks)
    cluster = next(iter(tables.clusters), None)
    node_set = NodeSet()
    node_set.put_cluster(cluster)
    strategy = cluster.spec.strategy if cluster is not None else SPREAD
    snapshot = NodeSnapshot(node_set, Affinities(node_set), strategy, tables.networks.get, tables)
    for at, node in enumerate(nodes):
        node_set.put_node(node)
        if at % _SLICE == _SLICE - 1:
            await asyncio.sleep(0)
    for service in services:
        snapshot.affinities.note(service)
    for at, task in enumerate(tasks):
        node_set.put_task(task)
        if task.status.state in (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED):
            node_set.note_failure(task)
        if at % _SLICE == _SLICE - 1:
            await asyncio.sleep(0)
    return snapshot
