"""Keeps a task that has no home off the nodes that lack its bind sources. Pure.

tracking/bind_tracker.py asks the nodes. If none has the sources, the task is placed anyway, and its node reports which
one is missing.
"""

from collections.abc import Iterator

from flota.manager.eligibility.demand import Binding
from flota.manager.homes.placement import common_homes
from flota.manager.store import ReadTables
from flota.specs.constraints import constraints_hold
from flota.specs.nodes.node_names import node_name
from flota.specs.task_states import is_one_off
from flota.specs.volumes.host_paths import required_sources
from flota.specs.volumes.missing_source import DOCKER_SOCKETS, FLOTA_SOCKET
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeState

_MAX_NAMED = 5


def sources_of(task: Task, tables: ReadTables) -> frozenset[str]:
    """The paths to look for before the task is placed: its own, and those of services that will follow its volumes."""
    if task.node_id or is_one_off(task):
        return frozenset()
    specs = [task.spec, *(spec.task for spec in common_homes.linked_specs(task, tables))]
    sources = required_sources(mount for spec in specs for mount in spec.container.mounts)
    sources -= {FLOTA_SOCKET, *DOCKER_SOCKETS}
    return frozenset(sources if sources and len(tables.nodes) > 1 else ())


def is_restricted(task: Task, tables: ReadTables) -> bool:
    """Whether bind sources may restrict the task's placement, or have done so."""
    return bool(task.bind_search.suitable_node_ids or sources_of(task, tables))


def candidates(task: Task, tables: ReadTables) -> list[Node]:
    """The nodes to ask. Drained ones count, so that a drain waits instead of starting a task that must fail."""
    return [
        node
        for node in tables.nodes
        if node.status.state == NodeState.NODE_STATE_READY and constraints_hold(task, node)
    ]


def bindings(task: Task, tables: ReadTables) -> Iterator[Binding]:
    """Yield the bindings of a task that has no home: those of common_homes.py, and one for its bind sources."""
    common = list(common_homes.bindings(task, tables))
    yield from common
    # Nobody asks the nodes for a dry run's task, which is not stored.
    if tables.tasks.get(task.id) is None or not (sources := sources_of(task, tables)):
        return
    paths = ", ".join(sorted(sources))
    if not task.HasField("bind_search"):
        yield Binding(paths, (), ("any node",), obstacle="the nodes are being checked", is_unchecked=True)
        return
    # The scheduler calls this for each task of a batch, so it must not read all nodes.
    suitable = set(task.bind_search.suitable_node_ids).intersection(*(other.node_ids for other in common))
    if node_ids := tuple(sorted(suitable)):
        names = sorted(map(node_name, filter(None, map(tables.nodes.get, node_ids[:_MAX_NAMED]))))
        more = [f"{len(node_ids) - len(names)} more"] if len(node_ids) > len(names) else []
        yield Binding(paths, node_ids, (*names, *more))
