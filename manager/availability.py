"""A node's effective availability: that of its spec, but paused before a reboot and drained during a shutdown.

Decisions about tasks use the effective availability, while users see and set the spec's. This module also interprets
the status fields that the dispatcher sets on a node.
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

# An outage within this many seconds of a node's return counts as consecutive.
_LOST_AGAIN_WITHIN = 600.0
# Seconds for which a node counts as flapping after its second consecutive outage, and the maximum to which further
# outages extend that.
_FLAPPING, _MAX_FLAPPING = 300.0, 1800.0


def availability(node: Node) -> Availability:
    """Return the node's effective availability."""
    if node.description.shutting_down:
        return NodeAvailability.NODE_AVAILABILITY_DRAIN
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE and awaits_reboot(node):
        return NodeAvailability.NODE_AVAILABILITY_PAUSE
    return node.spec.availability


def awaits_reboot(node: Node) -> bool:
    """Whether the leader keeps tasks off the node in order to reboot it. False again once the node has booted."""
    return node.reboot.phase in (NodeReboot.PHASE_MOVING, NodeReboot.PHASE_REBOOTING) and not has_booted(node)


def set_spec(node: Node, spec: NodeSpec) -> None:
    """Apply a user's spec to the node. Draining a node that is already unreachable confirms that it is dead."""
    if spec.availability != node.spec.availability:
        node.status.drained_before = False
    node.spec.CopyFrom(spec)


def is_given_up(node: Node) -> bool:
    """Whether an unreachable node counts as dead: it announced a shutdown, or was drained after becoming
    unreachable.
    """
    drained = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    return node.description.shutting_down or (drained and not node.status.drained_before)


def is_restarting(node: Node) -> bool:
    """Whether the node's daemon stopped gracefully and is expected back. Its containers stay in service."""
    return node.status.state == NodeState.NODE_STATE_DISCONNECTED and node.status.HasField("back_by")


def stable_from(node: Node) -> float:
    """Return the wall time from which healthy tasks may be moved to a flapping node, or 0 if it is not flapping."""
    if node.status.losses < 2:
        return 0.0
    return seconds(node.status.returned_at) + min((node.status.losses - 1) * _FLAPPING, _MAX_FLAPPING)


def is_lost_again(node: Node, now: float) -> bool:
    """Whether an outage of the node at `now` counts as consecutive."""
    return now < max(seconds(node.status.returned_at) + _LOST_AGAIN_WITHIN, stable_from(node))


def is_flapping(node: Node, now: float) -> bool:
    """Whether the node recently had several consecutive outages."""
    return stable_from(node) > now
