"""Chooses the node on which a lost volume is restored."""

from flota.manager.recovery import trial_placement
from flota.manager.store import ReadTables
from flota.rpc.errors import FailedPrecondition
from flota.specs.recovery import replacement_of
from flota.specs.services.task_templates import example_task, expand
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostNode, LostVolume, Recovery


async def node_for(volume: LostVolume, recovery: Recovery, tables: ReadTables) -> Node:
    """Return the node on which the volume's tasks will run. Raises FailedPrecondition."""
    lost = next((one for one in recovery.nodes if one.id == volume.lost_node_id), LostNode())
    advice = (
        f"add --map {lost.hostname}=NODE"
        if lost.id and not lost.replacement_id
        else "add a node, or change the service"
    )
    if volume.per_node:
        if (node := tables.nodes.get(lost.replacement_id)) is None:
            raise FailedPrecondition(
                f"it belongs to {lost.hostname}, which no node has replaced: {advice}, or give it up with "
                f"--volume {volume.volume.name}@{lost.hostname}=empty"
            )
        _check_place_is_free(volume, lost, node, recovery, tables)
        return node
    node_id, refusal = await trial_placement.place(volume, recovery, tables)
    if (node := tables.nodes.get(node_id)) is None:
        raise FailedPrecondition(f"its tasks have {refusal or 'lost their node'}: {advice}")
    return node


def _check_place_is_free(
    volume: LostVolume, lost: LostNode, node: Node, recovery: Recovery, tables: ReadTables
) -> None:
    """Raise FailedPrecondition if a volume of this name from another lost node was already restored on `node`."""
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
    node = tables.nodes.get(replacement_of(volume, recovery))
    if service is None or node is None:
        return volume.volume.name
    task = example_task(service, slot=volume.slot, node_id=node.id)
    return expand(volume.template, task, node)
