"""Lists the copies of a service's images that are missing for it to start again without a registry. No I/O.

A standby, which is a node with a copy of one of the service's volumes, needs all of its images. An image that is pinned
to a registry's digest needs two nodes in any case.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from flota.manager.dispatcher.images.grants import is_granted, last_node_to_run
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.store import Store
from flota.manager.store.schema import ANY_COPIED
from flota.specs.constraints import placement_selects
from flota.specs.images.image_ownership import image_key
from flota.specs.images.platforms import architecture_of
from flota.specs.services.task_images import images_on, is_pinned
from flota.specs.volumes.copies import is_copied
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import NodeRole, NodeState, TaskState


class MissingCopy(NamedTuple):
    """An image that one of `candidates` should get. For a standby, that node is the only candidate."""

    image: str
    # Computed on demand, because most missing copies wait for others to finish.
    candidates: Iterable[Node]
    is_for_standby: bool = False


def standbys(store: Store) -> dict[str, set[str]]:
    """Map the name of each service with copied volumes to the ids of the nodes that have the copies."""
    nodes: dict[str, set[str]] = {}
    for home in store.volume_homes.by("copied", ANY_COPIED):
        for writer in home.writers:
            nodes.setdefault(writer, set()).update(copy.node_id for copy in home.copies)
    return nodes


def missing_copies(
    store: Store, holders: ImageHolders, service: Service, standby_ids: set[str]
) -> Iterator[MissingCopy]:
    """Yield the missing copies, those of the standbys first."""
    spec = service.spec.task
    if any(map(is_copied, spec.container.mounts)):
        for node in filter(None, map(store.nodes.get, sorted(standby_ids))):
            if _can_keep(holders, node) and placement_selects(service.spec, node, despite_reservation=True):
                lacking = (
                    image for image in images_on(spec, node) if node.id not in holders.nodes_with(image_key(image))
                )
                yield from (MissingCopy(image, [node], is_for_standby=True) for image in lacking)
    for image in images_on(spec, None):
        if holders.registry_images(image_key(image)) and is_pinned(image):
            yield from _second_copy(store, holders, service, image)


def only_holder(store: Store, holders: ImageHolders, key: str) -> Node | None:
    """Return the node that has an image, if exactly one that is not DOWN has it."""
    nodes = filter(None, map(store.nodes.get, holders.nodes_with(key)))
    alive = (node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN)
    holder = next(alive, None)
    return holder if next(alive, None) is None else None


def _second_copy(store: Store, holders: ImageHolders, service: Service, image: str) -> Iterator[MissingCopy]:
    key = image_key(image)
    if (holder := only_holder(store, holders, key)) is None:
        return
    if _is_being_pulled(store, service, holder):
        return
    if holders.may_be_private(key) and not is_granted(store, service.id, key):
        return
    # Until an update has run its image, the other nodes of the service may still be prefetching it.
    if is_under_way(service) and not last_node_to_run(store, service.id, key):
        return
    candidates = (
        node
        for node in store.nodes
        if node.id != holder.id
        and _can_keep(holders, node)
        and architecture_of(node) == architecture_of(holder)
        and (node.role == NodeRole.NODE_ROLE_MANAGER or placement_selects(service.spec, node, despite_reservation=True))
    )
    yield MissingCopy(image, candidates)


def _is_being_pulled(store: Store, service: Service, holder: Node) -> bool:
    """Whether a task is preparing on another node, which will then have the image anyway."""
    tasks = (task for task in store.tasks.by("service", service.id) if task.node_id != holder.id)
    preparing = (task for task in tasks if task.status.state == TaskState.TASK_STATE_PREPARING)
    nodes = filter(None, (store.nodes.get(task.node_id) for task in preparing))
    return any(node.status.state == NodeState.NODE_STATE_READY for node in nodes)


def _can_keep(holders: ImageHolders, node: Node) -> bool:
    return node.status.state == NodeState.NODE_STATE_READY and holders.has_reported(node.id) and holders.serves(node.id)
