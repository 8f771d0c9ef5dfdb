"""Chooses the node on which a lost volume is restored. Pure."""

from collections import Counter

from flota.manager.store import ReadTables
from flota.rpc.errors import FailedPrecondition
from flota.specs.constraints import service_fits
from flota.specs.services.task_templates import expand
from flota.v1.objects_pb2 import Node, Task
from flota.v1.recovery_pb2 import LostNode, LostVolume, Recovery
from flota.v1.types_pb2 import NodeAvailability, NodeState


def node_for(volume: LostVolume, recovery: Recovery, tables: ReadTables) -> Node:
    """Choose a node for the volume. Raises FailedPrecondition.

    Prefer the node of the volumes mounted with it, then its lost node's replacement, then any that the services allow.
    """
    lost = next((one for one in recovery.nodes if one.id == volume.lost_node_id), LostNode())
    advice = f"add --map {lost.hostname}=NODE" if lost.id and not lost.replacement_id else "make a node available"
    if volume.per_node:
        if (node := tables.nodes.get(lost.replacement_id)) is None:
            raise FailedPrecondition(
                f"it belongs to {lost.hostname}, which no node has replaced: {advice}, or give it up with "
                f"--volume {volume.volume.name}@{lost.hostname}=empty"
            )
        _check_place_is_free(volume, lost, node, recovery, tables)
        return node
    group = _mounted_together(volume, recovery)
    for other in group:
        if other.done and (node := tables.nodes.get(other.node_id)) is not None:
            return node
    services = list(filter(None, (tables.services.get(id) for one in group for id in one.service_ids)))
    constraints = sorted({constraint for one in services for constraint in one.spec.task.placement.constraints})
    able = [
        node for node in tables.nodes if _takes_tasks(node) and all(service_fits(one.spec, node) for one in services)
    ]
    if not able:
        raise FailedPrecondition(f"no active node satisfies {', '.join(constraints) or 'its services'}: {advice}")
    load = Counter(one.node_id for one in recovery.volumes if one.done)
    return min(able, key=lambda node: (node.id != lost.replacement_id, load[node.id], node.id))


def _check_place_is_free(
    volume: LostVolume, lost: LostNode, node: Node, recovery: Recovery, tables: ReadTables
) -> None:
    """Raise FailedPrecondition if the node replaces several lost nodes, and already has another's volume
    of this name.
    """
    name = name_for(volume, recovery, tables)
    for other in recovery.volumes:
        is_there = other.done and other.node_id == node.id and other.lost_node_id != lost.id
        if is_there and name_for(other, recovery, tables) == name:
            raise FailedPrecondition(
                f"{node.description.hostname} replaces several nodes, and has the volume {name} of another one: "
                f"give this one up with --volume {volume.volume.name}@{lost.hostname}=empty"
            )


def name_for(volume: LostVolume, recovery: Recovery, tables: ReadTables) -> str:
    """Return the volume's name. A name templated on the node is expanded for the replacement node."""
    service = tables.services.get(volume.service_ids[0]) if volume.template else None
    node = tables.nodes.get(next((one.replacement_id for one in recovery.nodes if one.id == volume.lost_node_id), ""))
    if service is None or node is None:
        return volume.volume.name
    task = Task(service_id=service.id, service_annotations=service.spec.annotations, slot=volume.slot, node_id=node.id)
    return expand(volume.template, task, node)


def _takes_tasks(node: Node) -> bool:
    is_active = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
    return is_active and node.status.state == NodeState.NODE_STATE_READY


def _mounted_together(volume: LostVolume, recovery: Recovery) -> list[LostVolume]:
    """Return the volume and all volumes of the same lost node that share a service with it, directly or
    transitively.
    """
    local = [one for one in recovery.volumes if not one.per_node and one.source != LostVolume.SOURCE_SHARE]
    group = [volume]
    for member in group:
        group += [
            one
            for one in local
            if one not in group
            and (one.lost_node_id == member.lost_node_id or not (one.lost_node_id and member.lost_node_id))
            and not set(one.service_ids).isdisjoint(member.service_ids)
        ]
    return group
