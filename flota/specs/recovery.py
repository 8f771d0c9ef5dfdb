"""Definitions for disaster recovery, shared by the managers and `flota recover`."""

from flota.v1.objects_pb2 import Cluster
from flota.v1.recovery_pb2 import LostVolume, Recovery

# The prefix of the reason for which a recovery drill leaves a service stopped.
DRILL_HOLD = "a real recovery"


def is_restoring(cluster: Cluster) -> bool:
    """Whether a recovery has not started the services yet."""
    return cluster.HasField("recovery") and not cluster.recovery.started


def replacement_of(volume: LostVolume, recovery: Recovery) -> str:
    """The id of the node that has replaced the volume's lost node, or ""."""
    return next((one.replacement_id for one in recovery.nodes if one.id == volume.lost_node_id), "")


def are_mounted_together(one: LostVolume, other: LostVolume) -> bool:
    """Whether one task mounted both volumes."""
    return one.lost_node_id == other.lost_node_id and not set(one.slots).isdisjoint(other.slots)


def is_isolated(cluster: Cluster) -> bool:
    """Whether the managers must not contact external systems or run schedules: during a restore or a drill."""
    return is_restoring(cluster) or cluster.recovery.drill
