"""The number of tasks that a slot keeps as its history. Pure."""

from flota.v1.objects_pb2 import Cluster, Service

DEFAULT_LIMIT = 5


def limit_for(cluster: Cluster | None, service: Service | None) -> int:
    """Return the number of tasks that a slot keeps. A negative number means no limit."""
    limit = DEFAULT_LIMIT
    if cluster is not None and cluster.spec.orchestration.HasField("task_history_retention_limit"):
        limit = cluster.spec.orchestration.task_history_retention_limit
    attempts = service.spec.task.restart.max_attempts if service is not None else 0
    return attempts + 1 if attempts and limit >= 0 else limit
