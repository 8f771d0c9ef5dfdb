"""Finds the services, images and volumes that uninstalling a node would lose. Changes nothing.

Each function returns messages with a cause and a remedy, and raises AioRpcError.
"""

from collections.abc import Sequence

from flota.admin.upgrade.plan import in_order
from flota.client.session import Session
from flota.specs.services.task_images import images_of
from flota.v1.control_pb2 import ListFilters, ListNodesRequest, ListServicesRequest, ListTasksRequest
from flota.v1.disks_pb2 import NodeDiskRequest
from flota.v1.local_pb2 import Image
from flota.v1.objects_pb2 import Node, Service
from flota.v1.reboots_pb2 import PlanMaintenanceRequest, PlannedTask
from flota.v1.types_pb2 import NodeState, TaskState
from flota.v1.volume_copies_pb2 import ListHomesRequest


async def before_drain(session: Session, node: Node) -> list[str]:
    """Report services that no other node may run, and service images that no other node has."""
    services = (await session.control.ListServices(ListServicesRequest())).services
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    others = [one for one in nodes if one.id != node.id and one.status.state == NodeState.NODE_STATE_READY]
    found = []
    if names := await _pinned_services(session, node, services):
        found.append(f"no other node may run service {', '.join(names)}: change its constraints, or add a node")
    if names := await _only_images(session, node, services, others):
        found.append(f"no other node has image {', '.join(names)}: wait for its copy, or push it to a registry")
    return found


async def after_drain(session: Session, node: Node) -> list[str]:
    """Report the volumes that have not moved off the node."""
    homes = (await session.volume_copies.ListHomes(ListHomesRequest())).homes
    names = sorted(home.name for home in homes if home.node_id == node.id)
    return [f"volume {', '.join(names)} has not moved: flota volume move or rm"] if names else []


async def _pinned_services(session: Session, node: Node, services: Sequence[Service]) -> list[str]:
    filters = ListFilters(node_ids=[node.id], desired_states=[TaskState.TASK_STATE_RUNNING])
    here = {task.service_id for task in (await session.control.ListTasks(ListTasksRequest(filters=filters))).tasks}
    plan = await session.control.PlanMaintenance(PlanMaintenanceRequest(node_id=node.id, drain=True))
    stranded = {task.service_id for task in plan.tasks if task.outcome == PlannedTask.OUTCOME_NO_ROOM}
    stranded |= here & {task.service_id for task in plan.tasks if task.has_no_other_node}
    return sorted(service.spec.annotations.name for service in services if service.id in stranded)


async def _only_images(session: Session, node: Node, services: Sequence[Service], others: Sequence[Node]) -> list[str]:
    """Return the service images that only this node has.

    The leader keeps a copy of each image on a second node. If that node was just removed, a new copy may not exist yet.
    """
    used = {name for one in services for spec in (one.spec, one.previous_spec) for name in images_of(spec.task) if name}
    if not used or node.status.state != NodeState.NODE_STATE_READY:
        return []
    alone = {
        image.id: name.partition("@")[0]
        for image in await _images(session, node)
        for name in used
        # Services refer to an image that is in no registry by its ID or by a tag.
        if name.endswith(image.id) or (name in image.references and not image.digests)
    }
    # Ask managers first: they receive the copies.
    for other in reversed(in_order(others)):
        for image in await _images(session, other) if alone else ():
            alone.pop(image.id, None)
    return sorted(set(alone.values()))


async def _images(session: Session, node: Node) -> Sequence[Image]:
    return (await session.disks.ListImages(NodeDiskRequest(node_id=node.id))).images
