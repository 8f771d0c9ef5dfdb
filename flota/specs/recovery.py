"""Definitions for disaster recovery, shared by the managers and `flota recover`."""

from flota.v1.objects_pb2 import Cluster

# The prefix of the reason for which a recovery drill leaves a service stopped.
DRILL_HOLD = "a real recovery"


def is_restoring(cluster: Cluster) -> bool:
    """Whether a recovery has not started the services yet."""
    return cluster.HasField("recovery") and not cluster.recovery.started


def is_isolated(cluster: Cluster) -> bool:
    """Whether the managers must not contact external systems or run schedules: during a restore or a drill."""
    return is_restoring(cluster) or cluster.recovery.drill
