"""A single index of all containers, both task containers and standalone containers."""

import copy
from collections.abc import Callable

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
        self.standalone = standalone
        self._changes = Notifier()

    def all(self) -> list[Task]:
        """Return all tasks and standalone containers of this node."""
        return [*self._tasks.all(), *(task for task, _ in self.standalone.tasks())]

    def snapshots(self, is_wanted: Callable[[str], bool]) -> list[Task]:
        """Like `all`, for the wanted IDs. The messages never change, unlike a standalone container's record."""
        standalone = [copy.deepcopy(task) for task, _ in self.standalone.tasks() if is_wanted(task.id)]
        return [task for task in self._tasks.all() if is_wanted(task.id)] + standalone

    def status(self, task_id: str) -> TaskStatus | None:
        """Return the status of a task or standalone container; None if it is unknown."""
        container = self.standalone.get(task_id)
        return container.record.task.status if container else self._tasks.status(task_id)

    def image_id(self, task_id: str) -> str:
        """Return the ID of a container's image; empty until it has one."""
        container = self.standalone.get(task_id)
        return container.record.image_id if container else self._tasks.image_id(task_id)

    def changed(self) -> None:
        """Signal that a task's status has changed, or that a task was removed."""
        self._changes.notify()

    async def ended(self, task_id: str) -> TaskStatus:
        """Wait for a task to terminate, and return its final status. Raises NotFound if it has been removed."""
        while True:
            status = self.status(task_id)
            if status is None:
                raise NotFound(f"No such container: {task_id}")
            if is_over(status.state):
                return status
            await self._changes.wait()

    async def until_removed(self, task_id: str) -> None:
        """Wait until a task has been removed."""
        await self._changes.wait_for(lambda: self.status(task_id) is None)
