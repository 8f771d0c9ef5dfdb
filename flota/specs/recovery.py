"""What the managers and `flota recover` both know of a recovery."""

from flota.v1.objects_pb2 import Cluster

# The beginning of the hold's reason for a service that a drill does not start.
DRILL_HOLD = "a real recovery"


def is_restoring(cluster: Cluster) -> bool:
    """Whether a recovery has not started the services yet."""
    return cluster.HasField("recovery") and not cluster.recovery.started


def is_isolated(cluster: Cluster) -> bool:
    """Whether the managers must not act on the outside or on a schedule."""
    return is_restoring(cluster) or cluster.recovery.drill
