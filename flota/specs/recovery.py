"""Definitions for disaster recovery, shared by the managers and `flota recover`."""

from collections.abc import Iterable

from flota.v1.objects_pb2 import Cluster, Service
from flota.v1.recovery_pb2 import LostVolume, Recovery

# The prefix of `recovery_hold.reason` for a service that a recovery drill leaves stopped.
DRILL_HOLD = "a real recovery"


def is_restoring(cluster: Cluster) -> bool:
    """Whether a disaster recovery has begun but has not started the services yet."""
    return cluster.HasField("recovery") and not cluster.recovery.started


def is_under_way(recovery: Recovery) -> bool:
    """Whether a recovery has begun and not finished. Release 0.3.0 records neither timestamp."""
    return recovery.HasField("began_at") and not recovery.HasField("finished_at")


def awaited_by(services: Iterable[Service]) -> list[str]:
    """Return the reasons for the services' recovery holds. Services that a drill never starts are ignored."""
    reasons = {one.recovery_hold.reason for one in services if one.HasField("recovery_hold")}
    return sorted(one for one in reasons if not one.startswith(DRILL_HOLD))


def is_unfinished(recovery: Recovery, services: Iterable[Service]) -> bool:
    """Whether `flota recover` may continue the recovery."""
    return is_under_way(recovery) or not recovery.started or bool(awaited_by(services))


def replacement_of(volume: LostVolume, recovery: Recovery) -> str:
    """The id of the node that has replaced the volume's lost node, or ""."""
    return next((one.replacement_id for one in recovery.nodes if one.id == volume.lost_node_id), "")


def are_mounted_together(one: LostVolume, other: LostVolume) -> bool:
    """Whether one task mounted both volumes."""
    return one.lost_node_id == other.lost_node_id and not set(one.slots).isdisjoint(other.slots)


def is_isolated(cluster: Cluster) -> bool:
    """Whether the managers must not contact external systems or run schedules: during a restore or a drill."""
    return is_restoring(cluster) or cluster.recovery.drill
