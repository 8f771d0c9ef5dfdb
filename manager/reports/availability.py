"""What a node's status means for decisions about its tasks."""

from flota.base.deadlines import CONNECT_ROUND_TRIPS, PAUSE_AND_RECONNECT
from flota.manager.clocks.clock import seconds
from flota.specs.features import is_too_old
from flota.specs.nodes.node_availability import availability as availability
from flota.specs.nodes.node_availability import awaits_reboot as awaits_reboot
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeState

# The longest time in seconds that a worker needs to find a new leader. It allows for the retry delay, a slow
# connection, and attempts at two managers that know no leader (worker/agent/managers.py).
LEADER_FOUND_WITHIN = 30.0

# Seconds for which the tasks of a node count as running after its daemon has stopped gracefully.
_RESTART_EXPECTED_WITHIN = 60.0
# An outage within this many seconds of a node's return counts as consecutive.
_LOST_AGAIN_WITHIN = 600.0
# A node counts as flapping for _FLAPPING seconds after it returns from its second consecutive outage. Each further
# outage adds _FLAPPING seconds, up to _MAX_FLAPPING.
_FLAPPING, _MAX_FLAPPING = 300.0, 1800.0


def set_spec(node: Node, spec: NodeSpec) -> None:
    """Apply a user's spec to the node. Draining a node that is already unreachable confirms that it is dead."""
    if spec.availability != node.spec.availability:
        node.status.drained_before = False
    node.spec.CopyFrom(spec)


def is_given_up(node: Node) -> bool:
    """Whether an unreachable node counts as dead: it announced a shutdown, or was drained after becoming
    unreachable.
    """
    if runs_without_daemon(node):
        return False
    drained = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
    return node.description.shutting_down or (drained and not node.status.drained_before)


def is_restarting(node: Node) -> bool:
    """Whether the node's daemon stopped gracefully and is expected back. Its containers stay in service."""
    return node.status.state == NodeState.NODE_STATE_DISCONNECTED and node.status.HasField("back_by")


def is_refused(node: Node) -> bool:
    """Whether the node gets no session because of its release. It counts as restarting, but confirms nothing."""
    return is_restarting(node) and is_too_old(node.description.engine.version)


def runs_without_daemon(node: Node) -> bool:
    """Whether the node is DOWN only because its daemon was stopped. Its machine still answers probes."""
    return node.status.daemon_stopped and node.status.may_serve


def is_overdue(node: Node, now: float) -> bool:
    """Whether the node's daemon has been stopped for so long that the state of its tasks is unknown."""
    return is_restarting(node) and now >= seconds(node.status.since) + _RESTART_EXPECTED_WITHIN


def stable_from(node: Node) -> float:
    """Return the wall time from which healthy tasks may be moved to a flapping node, or 0 if it is not flapping."""
    if node.status.losses < 2:
        return 0.0
    return seconds(node.status.returned_at) + min((node.status.losses - 1) * _FLAPPING, _MAX_FLAPPING)


def is_lost_again(node: Node, now: float) -> bool:
    """Whether an outage at `now` follows the node's last return so closely that it counts toward flapping."""
    return now < max(seconds(node.status.returned_at) + _LOST_AGAIN_WITHIN, stable_from(node))


def is_flapping(node: Node, now: float) -> bool:
    """Whether the node recently had several consecutive outages."""
    return stable_from(node) > now


def may_be_paused(node: Node, now: float) -> bool:
    """Whether a tolerated pause can still explain that the node is DOWN, and the node was not flapping before."""
    status = node.status
    return status.may_serve and status.losses <= 2 and now < seconds(status.silent_since) + PAUSE_AND_RECONNECT


def transit_time(node: Node) -> float:
    """Return the seconds that a far node's stored distance adds to a call. It is 0 for other nodes."""
    return CONNECT_ROUND_TRIPS * node.status.round_trip_ms / 1000
