"""Chooses the node that the remedy "start empty" names for a lost volume. Pure."""

from collections.abc import Collection

from flota.manager.availability import availability
from flota.manager.scheduler.eligibility import why_excluded
from flota.manager.store import ReadTables
from flota.manager.volumes.placement import bind_homes, common_homes
from flota.manager.volumes.states import lineages
from flota.specs.constraints import placement_selects
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeAvailability, NodeState


def hostname_for(name: str, task: Task, volumes: Collection[str], tables: ReadTables) -> str:
    """Return a node on which the task could run with a new volume `name`, or "". `volumes` are all of the task's."""
    with_data = {node.id for node in lineages.data_holders(name, tables)}
    with_other_data = {home.node_id for other in volumes for home in tables.volume_homes.by("name", other)}
    with_other_data |= {home.node_id for home in bind_homes.homes_of(task, tables)}
    with_volumes = {node.id for other in volumes for node in lineages.data_holders(other, tables)}
    linked = common_homes.linked_specs(task, tables)

    def rank(node: Node) -> tuple[bool, bool, bool, str]:
        suits_others = all(placement_selects(spec, node) for spec in linked)
        return node.id not in with_other_data, node.id not in with_volumes, not suits_others, node_name(node)

    candidates = sorted((node for node in tables.nodes if _is_usable(node) and node.id not in with_data), key=rank)
    return next((node_name(node) for node in candidates if not why_excluded(task, node, tables)), "")


def _is_usable(node: Node) -> bool:
    is_active = availability(node) == NodeAvailability.NODE_AVAILABILITY_ACTIVE
    return is_active and node.status.state == NodeState.NODE_STATE_READY and not lineages.is_read_only(node)
