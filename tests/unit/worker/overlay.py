"""A fake overlay that records the worker's calls."""

import asyncio
from collections.abc import Iterable, Sequence

from flota.overlay import KernelRefused, NotAttached, Sandbox
from flota.overlay.desired.assignments import Model
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import NetworkAttachment


class Overlay:
    """A fake overlay. `events` records added and removed names, and changes to the networks of tasks."""

    def __init__(self) -> None:
        self.tasks: dict[str, Task] = {}
        self.events: list[str] = []
        self.model = Model()
        self.refuses = False
        # A test can clear this event to block `change`.
        self.gate = asyncio.Event()
        self.gate.set()
        self.changing = asyncio.Event()

    def set_local(self, networks: list[Network]) -> None:
        """Ignored: no test checks local networks."""

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        changes = list(changes)
        self.model.apply(changes, complete)
        removed = AssignmentChange.ACTION_REMOVE
        for change in changes:
            self.events.append(f"{'withdrawn' if change.action == removed else 'told'} {change.peer.network_id[:4]}")

    def attached(self) -> list[Task]:
        return list(self.tasks.values())

    def name_of(self, network_id: str) -> str:
        return ""

    async def attach(self, task: Task) -> Sandbox:
        self.tasks[task.id] = task
        return Sandbox(None, "", ())

    async def change(self, task_id: str, networks: Sequence[NetworkAttachment]) -> None:
        self.changing.set()
        await self.gate.wait()
        if task_id not in self.tasks:
            raise NotAttached(task_id)
        if self.refuses:
            raise KernelRefused("a link", 1, "no")
        del self.tasks[task_id].networks[:]
        self.tasks[task_id].networks.extend(networks)
        self.events.append("changed")

    async def close(self, task_id: str) -> None:
        """Nothing to close."""

    async def detach(self, task_id: str) -> None:
        self.tasks.pop(task_id, None)
