"""The effective availability of a node: as its spec says, but paused before a reboot and drained during a shutdown.

Decisions about tasks use this one; users see and set the spec's. Also what the dispatcher's notes in a node's status
mean for them.
"""

from typing import TypeAlias

from flota.manager.clock import seconds
from flota.specs.reboots import has_booted
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeState

# The longest time in seconds that a worker needs to find a new leader: its pause between attempts, a slow connection,
# and two managers that answer but have no leader (worker/agent/managers.py).
LEADER_FOUND_WITHIN = 30.0

Availability: TypeAlias = "NodeAvailability.ValueType"

# Seconds after a node's return in which another loss is one in a row.
_LOST_AGAIN_WITHIN = 600.0
# Seconds for which a node counts as flapping after its second consecutive outage, and the maximum to which further
# outages extend that.
_FLAPPING, _MAX_FLAPPING = 300.0, 1800.0


def availability(node: Node) -> Availability:
    """The availability that counts now."""
    if node.description.shutting_down:
        return NodeAvailability.NODE_AVAILABILITY_DRAIN
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE and awaits_reboot(node):
        return NodeAvailability.NODE_AVAILABILITY_PAUSE
    return node.spec.availability


def awaits_reboot(node: Node) -> bool:
    """Whether the leader keeps tasks off the node in order to reboot it. The boot itself ends that."""
    return node.reboot.phase in (NodeReboot.PHASE_MOVING, NodeReboot.PHASE_REBOOTING) and not has_booted(node)


def set_spec(node: Node, spec: NodeSpec) -> None:
    """Give the node a user's spec. A drain that begins while it is silent confirms that it is dead."""
    if spec.availability != node.spec.availability:
        node.status.drained_before = False
    node.spec.CopyFrom(spec)


def is_given_up(node: Node) -> bool:
    """Whether a node that does not answer counts as dead: its machine shut down, or it was drained since."""
    drained = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    return node.description.shutting_down or (drained and not node.status.drained_before)


def is_restarting(node: Node) -> bool:
    """Whether the node's daemon stopped in order and is expected back: its containers stay in service."""
    return node.status.state == NodeState.NODE_STATE_DISCONNECTED and node.status.HasField("back_by")


def stable_from(node: Node) -> float:
    """When a node that was lost again and again may be given healthy tasks of others (wall seconds; 0 = at once)."""
    if node.status.losses < 2:
        return 0.0
    return seconds(node.status.returned_at) + min((node.status.losses - 1) * _FLAPPING, _MAX_FLAPPING)


def is_lost_again(node: Node, now: float) -> bool:
    """Whether a loss of the node now is one more in a row."""
    return now < max(seconds(node.status.returned_at) + _LOST_AGAIN_WITHIN, stable_from(node))


def is_flapping(node: Node, now: float) -> bool:
    """Whether the node was lost again and again a short while ago."""
    return stable_from(node) > now
