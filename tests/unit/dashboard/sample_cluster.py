"""A small cluster for tests of view models."""

from flota.dashboard.state.cluster import Tables
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, TaskState


def cluster(replicas: int = 3, services: int = 1) -> Tables:
    tables = Tables()
    node = Node(id="node1")
    node.description.hostname = "w1"
    node.status.state = NodeState.NODE_STATE_READY
    tables.put("node", node)
    for number in range(services):
        service = Service(id=f"service{number}")
        service.spec.annotations.name = f"web{number}"
        service.spec.replicated.replicas = replicas
        service.spec_version.index = 2
        service.spec.task.container.image = "web:2"
        tables.put("service", service)
        for slot in range(1, replicas + 1):
            put_task(tables, slot, service=f"service{number}")
    return tables


def put_task(
    tables: Tables, slot: int, state: int = TaskState.TASK_STATE_RUNNING, version: int = 2, service: str = "service0"
) -> None:
    task = Task(id=f"{service}-{slot}", service_id=service, node_id="node1", slot=slot)
    task.service_annotations.name = tables.services[service].spec.annotations.name
    task.desired_state, task.status.state = TaskState.TASK_STATE_RUNNING, state
    task.spec_version.index = version
    task.spec.container.image = f"web:{version}"
    tables.put("task", task)
