"""One index of all containers: tasks' and standalone ones."""

from flota.base.notifier import Notifier
from flota.rpc.errors import NotFound
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.standalone.containers import Containers
from flota.worker.tasks.state_machine import is_over
from flota.worker.tasks.tasks import Tasks


class ContainerIndex:
    """Tasks and standalone containers, with the interface that the Tasks service uses for tasks."""

    def __init__(self, tasks: Tasks, standalone: Containers) -> None:
        self._tasks = tasks
        # Those without a service.
        self.standalone = standalone
        self._changes = Notifier()

    def all(self) -> list[Task]:
        """Every one of this node."""
        return [*self._tasks.all(), *(task for task, _ in self.standalone.tasks())]

    def status(self, task_id: str) -> TaskStatus | None:
        """How far one is."""
        container = self.standalone.get(task_id)
        return container.record.task.status if container else self._tasks.status(task_id)

    def image_id(self, task_id: str) -> str:
        """What one runs or ran; empty before there is an image."""
        container = self.standalone.get(task_id)
        return container.record.image_id if container else self._tasks.image_id(task_id)

    def changed(self) -> None:
        """A task's status has changed, or a task is gone."""
        self._changes.notify()

    async def ended(self, task_id: str) -> TaskStatus:
        """How a task ended, once it has. Raises NotFound when that is not known any longer."""
        while True:
            status = self.status(task_id)
            if status is None:
                raise NotFound(f"No such container: {task_id}")
            if is_over(status.state):
                return status
            await self._changes.wait()

    async def until_removed(self, task_id: str) -> None:
        """Until nothing is left of a task."""
        await self._changes.wait_for(lambda: self.status(task_id) is None)
