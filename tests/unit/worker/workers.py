"""A worker's task manager with a simulated runtime."""

import asyncio
from pathlib import Path

from flota.specs.task_states import short_name
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.runtime.container import ContainerState
from flota.worker.tasks.journal import Journal
from flota.worker.tasks.tasks import Tasks
from tests.unit.worker.node import Node, task


def named(name: str, state: TaskState.ValueType = TaskState.TASK_STATE_ASSIGNED) -> Task:
    made = task()
    made.id = name
    made.status.state = state
    return made


def update(*tasks: Task) -> list[AssignmentChange]:
    return [AssignmentChange(task=one) for one in tasks]


class Worker:
    """A worker's tasks on a fake runtime. It can be stopped and started again."""

    def __init__(self, path: Path, node: Node, containers: dict[str, ContainerState] | None = None) -> None:
        self.node = node
        self.reports: dict[str, str] = {}
        self.journal = Journal(path / "journal")
        self.tasks = Tasks(node.parts(), self.journal, self._report)
        self.tasks.start(self.journal.open(), containers or {})

    def _report(self, task_id: str, status: TaskStatus) -> None:
        self.reports[task_id] = short_name(status.state)

    async def crash(self) -> None:
        """Simulate a crash: the worker loses its state in memory."""
        await self.tasks.stop()
        self.journal.close()

    def known(self) -> set[str]:
        return {one.id for one in self.tasks.all()}


async def settle() -> None:
    """Wait until all work that is not blocked has finished."""
    await asyncio.sleep(5)
