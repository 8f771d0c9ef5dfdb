"""Finds the node on which a task gets all its data again, after a failover has left some of it behind. Pure.

A failover does not wait for a task that only reads the volume, because a database must not stay down for the job that
dumps it. That task then has its data on two nodes. Its own volumes follow the volume that it reads, which stops no
other task. A bind source cannot follow, so the volume moves back to it, and loses no write.
"""

import copy
from collections.abc import Iterator
from dataclasses import replace

from flota.manager.eligibility.eligibility import why_excluded
from flota.manager.homes.placement import bind_homes, homes
from flota.manager.reports.availability import availability
from flota.manager.store import ReadTables
from flota.manager.volumes.handover.groups import Group
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.volumes.volume_moves import is_unfinished
from flota.v1.objects_pb2 import Node, Task, VolumeHome
from flota.v1.types_pb2 import NodeAvailability, NodeState


def waits_after_failover(task: Task, tables: ReadTables) -> bool:
    """Whether the task needs a node, and one of its volumes has failed over."""
    is_pending = bool(task.id) and not task.node_id and runs_or_will_run(task)
    return is_pending and any(home.HasField("promoted") for home in homes.binding_homes(task, tables))


def target_of(group: Group, tables: ReadTables) -> Node | None:
    """Return the node to which the group has to move for such a task, if that node can take it now."""
    own = {home.id for home in group.homes}
    for task, node in _separated(group, tables):
        # Two volumes that moved at once could swap their nodes.
        is_settled = not any(is_unfinished(one.move) for one in homes.homes_of(task, tables) if one.id not in own)
        if is_settled and _is_back(node, group):
            return node
    return None


def without_stranded_readers(group: Group, tables: ReadTables) -> Group:
    """Return the group without the readers that a failover has left behind. They must not hold up a drain."""
    node = tables.nodes.get(group.node_id)
    if node is None or not any(home.HasField("promoted") for home in group.homes):
        return group

    def is_stranded(task: Task) -> bool:
        here = (home for home in homes.homes_of(task, tables) if home.node_id == node.id)
        if task.node_id or not all(_is_read(home, task, tables) for home in here):
            return False
        paths = bind_homes.homes_of(task, tables)
        return any(path.node_id != node.id for path in paths) or bool(why_excluded(task, node, tables))

    return replace(group, future=[task for task in group.future if not is_stranded(task)])


def _is_back(node: Node, group: Group) -> bool:
    """Whether the node takes tasks, and has set aside what the failover has left there."""
    is_former = any(former.node_id == node.id for home in group.homes for former in home.former_homes)
    is_ready = node.status.state == NodeState.NODE_STATE_READY and not node.description.shutting_down
    return is_ready and not is_former and availability(node) == NodeAvailability.NODE_AVAILABILITY_ACTIVE


def _separated(group: Group, tables: ReadTables) -> Iterator[tuple[Task, Node]]:
    """Yield each waiting task of the group that has to meet its data on another node, with that node."""
    for task in (task for task in group.future if waits_after_failover(task, tables)):
        is_bound = any(home.node_id == group.node_id for home in homes.binding_homes(task, tables))
        if is_bound and (node := _meeting_node(task, tables)) is not None and node.id != group.node_id:
            yield task, node


def _meeting_node(task: Task, tables: ReadTables) -> Node | None:
    """Return the first node that the task's other storage and its constraints allow.

    The homes of the volumes that it reads come first, and the node on which it last ran with them comes last.
    """
    movable = sorted(homes.binding_homes(task, tables), key=lambda home: (not _is_read(home, task, tables), home.name))
    names = {home.name for home in homes.homes_of(task, tables)}
    fixed = [one for one in homes.bindings(task, tables) if one.volume not in names]
    node_ids = [home.node_id for home in movable] + [node_id for one in fixed for node_id in one.node_ids]
    if (service := tables.services.get(task.service_id)) is not None:
        node_ids += (last.node_id for home in movable if (last := homes.last_run(home.name, service, tables)))
    nodes = (tables.nodes.get(id) for id in node_ids if all(id in one.node_ids for one in fixed))
    # The services that the task has an affinity to move with the volume that it reads.
    following = copy.deepcopy(task)
    following.node_id = movable[0].node_id
    node = next((node for node in nodes if node is not None and not why_excluded(following, node, tables)), None)
    # A bind source may be on shared storage, which only the search among the nodes shows.
    is_unchecked = any(one.is_path and one.obstacle for one in fixed) and not task.HasField("bind_search")
    return None if is_unchecked else node


def _is_read(home: VolumeHome, task: Task, tables: ReadTables) -> bool:
    return homes.local_volumes(task, tables)[home.name].read_only
