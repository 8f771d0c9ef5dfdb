"""Says whether a task may run on another node, by the scheduler's filters. Pure.

Copies, failovers, drains and their warnings plan ahead, so they skip the filters for conditions that pass: a node's
state, its load, and the place of the data. The cost does not depend on the size of the swarm.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from flota.manager.eligibility.affinity import Affinities
from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import LASTING, SELECTION, why_refused
from flota.manager.eligibility.nodes import NodeInfo, NodeSet
from flota.manager.store import ReadTables
from flota.specs.constraints import affinities_of, node_fits
from flota.specs.rollout.lifecycle import is_started_and_wanted
from flota.specs.services.task_templates import example_task
from flota.specs.sort_keys import creation_order
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.specs_pb2 import ServiceSpec


def next_task(service: Service, slot: int = 1, node_id: str = "") -> Task:
    """Return a task with the requirements of the slot's next one. `node_id` is the node that the slot leaves."""
    task = example_task(service, 0 if is_global(service.spec) else slot, node_id)
    task.allow_from.extend(service.spec.allow_from)
    task.endpoint.spec.CopyFrom(service.spec.endpoint)
    return task


def why_excluded(
    task: Task, node: Node, tables: ReadTables, *, any_size: bool = False, beside: Sequence[Task] = ()
) -> str:
    """Return why the task's replacement may not run on the node, or "" if it may.

    Reservations are compared with the empty node, or not at all with `any_size`. `beside` are tasks without a node
    that are planned for this one.
    """
    demand = _demand(task, tables)
    if any_size:
        demand = replace(demand, cpu=0, memory=0, generic=())
    return _refusal(demand, node, tables, partial(_is_in_slot_of, task), beside)


def fits_now(task: Task, node: Node, tables: ReadTables, beside: Sequence[Task] = ()) -> bool:
    """Whether the node could take the task if it had its data. Unlike in `why_excluded`, its state and load count."""
    demand = replace(_demand(task, tables), volumes=())
    nodes = _view_of(demand, node, tables)
    for other in tables.tasks.by("node", node.id):
        if not _is_in_slot_of(task, other):
            nodes.put_task(other)
    _expect(beside, nodes.nodes[node.id], nodes)
    return not why_refused(demand, nodes.nodes[node.id], nodes)


def selection_of(task: Task) -> Callable[[Node], bool]:
    """Return a test of whether the user has chosen a node for the task, whether or not it would fit there."""
    demand, no_tasks = Demand.of(task), NodeSet()
    checks = [(filter.test, need) for filter in SELECTION if (need := filter.need(demand))]

    def is_selected(node: Node) -> bool:
        info = NodeInfo(node)
        return all(test(need, info, no_tasks) for test, need in checks)

    return is_selected


def eligible_nodes(spec: ServiceSpec, nodes: Iterable[Node], tables: ReadTables) -> Iterator[Node]:
    """Yield the nodes that `why_excluded` would accept if the service had no tasks. The spec need not be stored."""
    stored = tables.services.by_name(spec.annotations.name)
    task = next_task(Service(id=stored.id if stored is not None else "", spec=spec))
    demand = _demand(task, tables)
    for node in nodes:
        # A shortcut: a pinned service excludes almost every node, and preparing all filters costs far more.
        if not node_fits(demand.constraints, node):
            continue
        if not _refusal(demand, node, tables, lambda other: other.service_id == task.service_id):
            yield node


def _is_in_slot_of(task: Task, other: Task) -> bool:
    return (other.service_id, other.slot) == (task.service_id, task.slot)


def _refusal(
    demand: Demand, node: Node, tables: ReadTables, is_replaced: Callable[[Task], bool], beside: Sequence[Task] = ()
) -> str:
    nodes = _view_of(demand, node, tables)
    info = nodes.nodes[node.id]
    if demand.ports or demand.max_replicas or demand.near or demand.apart:
        for other in filter(is_started_and_wanted, tables.tasks.by("node", node.id)):
            if not is_replaced(other):
                nodes.put_task(other)
        info.describe(node, held=())
    _expect(beside, info, nodes)
    return why_refused(demand, info, nodes, LASTING)


def _view_of(demand: Demand, node: Node, tables: ReadTables) -> NodeSet:
    """Return a view of the node without tasks."""
    nodes = NodeSet()
    nodes.put_cluster(next(iter(tables.clusters), None))
    nodes.put_node(node)
    if demand.plain_networks and nodes.lacks_tunnels(nodes.nodes[node.id]):
        # The filter exempts the oldest node.
        nodes.put_node(min(tables.nodes, key=lambda other: (creation_order(other.meta), other.id)))
    return nodes


def _expect(tasks: Iterable[Task], info: NodeInfo, nodes: NodeSet) -> None:
    for task in tasks:
        nodes.expect(task.id, info, Demand.of(task))


def _demand(task: Task, tables: ReadTables) -> Demand:
    affinities = Affinities(NodeSet())
    named = (tables.services.by_name(affinity.service) for affinity in affinities_of(task.spec.placement.constraints))
    for service in (*filter(None, named), *tables.services.by("affinity", task.service_annotations.name)):
        affinities.note(service)
    demand = affinities.of(task, Demand.of(task, find_network=tables.networks.get))
    return replace(demand, near=tuple(id for id in demand.near if _has_known_nodes(id, task.node_id, tables)))


def _has_known_nodes(service_id: str, left_node_id: str, tables: ReadTables) -> bool:
    """Whether a followed service stays where it is. A replica on the node that is left may go to any other."""
    tasks = list(filter(is_started_and_wanted, tables.tasks.by("service", service_id)))
    return bool(tasks) and not any(task.slot and task.node_id == left_node_id for task in tasks)
