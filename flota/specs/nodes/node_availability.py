"""The effective availability of a node: as in its spec, but paused before a reboot and drained during a shutdown."""

from flota.specs.nodes.reboots import has_booted
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import NodeAvailability


def availability(node: Node) -> NodeAvailability.ValueType:
    """Return the effective availability, for decisions about tasks. Users see and set only `spec.availability`."""
    if node.description.shutting_down:
        return NodeAvailability.NODE_AVAILABILITY_DRAIN
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE and awaits_reboot(node):
        return NodeAvailability.NODE_AVAILABILITY_PAUSE
    return node.spec.availability


def awaits_reboot(node: Node) -> bool:
    """Whether the leader keeps tasks off the node in order to reboot it. False once the node has booted."""
    return node.reboot.phase in (NodeReboot.PHASE_MOVING, NodeReboot.PHASE_REBOOTING) and not has_booted(node)
