"""Tasks that wait for their ports."""

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig, TaskState


def waiting(awaited, listening=(), *, error="", protocol=PortConfig.PROTOCOL_TCP, **fields):
    task = Task(service_annotations={"name": "web"}, awaited_ports=awaited, **fields)
    task.desired_state = TaskState.TASK_STATE_RUNNING
    task.endpoint.spec.ports.add(published_port=8080, target_port=80, protocol=protocol)
    task.status.state, task.status.error = TaskState.TASK_STATE_STARTING, error
    task.status.causes[:] = [task.status.CAUSE_WRONG_ADDRESS] if "loopback" in error else []
    task.status.container.awaits_ports = True
    task.status.container.listening_ports[:] = listening
    return task
