"""This node's tasks, as its API and its log services show them."""

from collections.abc import Iterator
from dataclasses import dataclass

from flota.specs.ids import container_id
from flota.specs.task_states import task_name
from flota.v1.local_pb2 import LocalContainer
from flota.v1.objects_pb2 import Task
from flota.worker.logs import TaskLog
from flota.worker.logs.archive import Archive
from flota.worker.logs.retention import Origin
from flota.worker.runtime.runtime import Runtime
from flota.worker.tasks.state_machine import is_over
from flota.worker.tasks.tasks import Tasks
from flota.worker.tasks.template import NodeFacts, as_it_runs


@dataclass(frozen=True)
class LocalTasks:
    """A view of the tasks, which changes none of them."""

    _tasks: Tasks
    _node: NodeFacts
    _runtime: Runtime
    _log_archive: Archive

    @property
    def running(self) -> int:
        """The number of running tasks."""
        return self._tasks.running

    def shown(self, container: str = "") -> list[Task]:
        """Return this machine's tasks with templates expanded, their observed status, and no registry credentials.

        `container` selects tasks by their name, or by a prefix of their container's id.
        """
        shown = []
        for task in self._tasks.all():
            if container and container != task_name(task) and not container_id(task.id).startswith(container):
                continue
            copy = as_it_runs(task, self._node)
            copy.spec.container.registry_auth = ""
            if (status := self._tasks.status(task.id)) is not None:
                copy.status.CopyFrom(status)
            shown.append(copy)
        return shown

    def containers(self, tasks: list[Task]) -> dict[str, LocalContainer]:
        """Return local details of the tasks' containers, by task ID."""
        return {
            task.id: LocalContainer(
                image_id=self._tasks.image_id(task.id),
                log_path=str(self._runtime.log_file(task.id)),
                health=self._tasks.health(task.id),
                paused=self._runtime.is_paused(task.id),
            )
            for task in tasks
        }

    def logs(self) -> Iterator[TaskLog]:
        """Yield the log of each task on this node."""
        for task in self._tasks.all():
            status = self._tasks.status(task.id)
            ended = status is not None and is_over(status.state)
            path, archive_path = self._runtime.log_file(task.id), self._log_archive.path_of(task.id)
            yield TaskLog(task.id, task.service_id, path, ended, origin=Origin.of(task), archive_path=archive_path)
