"""Decides whether a loss that probes have found may stem from a node's past outage. Pure."""

from flota.specs.syntax.units import NANO
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

# Seconds within which a node notices that a path works again (overlay/probing/data_path/loss.py).
_RECOVERY_TIME = 20.0


def is_steady(node: Node, now: float) -> bool:
    """Whether the node has been READY for so long that no probe from before counts. `now` is the leader's time."""
    since = node.status.since.ToNanoseconds() / NANO
    return node.status.state == NodeState.NODE_STATE_READY and now >= since + _RECOVERY_TIME
