"""Refuses a user's rollback to a version whose image exists neither on a node nor in a registry."""

from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition
from flota.specs.constraints import placement_selects
from flota.specs.images.image_ownership import image_key, is_built_name
from flota.specs.services.task_images import images_on
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState


def check_images_exist(tx: Transaction, op: Operation, spec: ServiceSpec) -> None:
    """Check the images that the service does not use yet. Raises FailedPrecondition.

    A registry may have any image that no node has. Only its name, or a node's record, shows that an image was built.
    """
    name = spec.annotations.name
    stored = tx.services.by_name(name)
    nodes = [node for node in tx.nodes if node.status.state != NodeState.NODE_STATE_DOWN]
    # A service that only a node that is down can run loses nothing, and that node may return with the image.
    nodes = [node for node in nodes if placement_selects(spec, node)]
    images = {image for node in nodes for image in images_on(spec.task, node)}
    if stored is not None:
        images -= {image for node in nodes for image in images_on(stored.spec.task, node)}
    for image in sorted(images):
        removers = sorted(node.description.hostname for node in tx.nodes if image in node.removed_images.images)
        if (removers or is_built_name(image)) and op.is_image_lost(image_key(image)):
            cause = f"a full disk removed it from {', '.join(removers)}, and " if removers else ""
            raise FailedPrecondition(
                f"the built image {image} of service {name} is gone: {cause}no reachable node has it; nothing was "
                "changed: choose a later revision, or build that version again"
            )
