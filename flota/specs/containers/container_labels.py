"""The labels by which Docker clients and tools identify a task's container."""

from flota.specs.task_states import task_name
from flota.v1.objects_pb2 import Task


def container_labels(task: Task) -> dict[str, str]:
    """Return the container's own labels, plus Swarm's labels if the task belongs to a service."""
    if not task.service_id:
        return dict(task.spec.container.labels)
    return dict(task.spec.container.labels) | {
        "com.docker.swarm.node.id": task.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_annotations.name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task_name(task),
    }
