"""A task's program on this node: its container is prepared, launched, and perhaps replaced by a restart in place.

The controller decides when each of these steps runs.
"""

import signal

from flota.specs.services.hooks import steps_of
from flota.specs.volumes import kept_paths
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.runtime.container import Container
from flota.worker.tasks.adoption import Adoption, Found
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.hooks import run_steps
from flota.worker.tasks.preparing import prepare_with_steps


class Program:
    """The container and the process of one task. `found` and `adoption` describe what an earlier worker has left."""

    def __init__(self, task_id: str, parts: TaskDependencies, found: Found, adoption: Adoption) -> None:
        self._id = task_id
        self._parts = parts
        self._needs_new_container = adoption.needs_new_container
        # The containers of the `pre_start` steps that have not run yet.
        self._steps: list[Container] = []
        self.prepared = found.prepared
        self.is_launched = adoption.was_launched
        self.pid = found.container.pid if found.container is not None else 0
        # The program exited while no worker ran, so the task must not be confirmed as running.
        self.found_ended = adoption is Adoption.EXITED
        # Why the node killed the program; empty if it did not.
        self.eviction = ""

    @property
    def has_steps(self) -> bool:
        """Whether `pre_start` steps have yet to run."""
        return bool(self._steps)

    async def remove_unfinished_container(self) -> None:
        """Remove a container that an earlier worker had begun to create."""
        if self._needs_new_container:
            await self._parts.containers.remove(self._id)
            self._needs_new_container = False

    async def remove_ended_container(self) -> None:
        """Make way for a restart in place. The log stays."""
        self.eviction = ""
        await self._parts.containers.remove(self._id, keep_log=True)

    async def prepare(self, task: Task, status: TaskStatus, *, restarts_in_place: bool = False) -> None:
        """Create the container. Raises the errors of `prepare_with_steps`."""
        kept = kept_paths.reported(status.container)
        self.prepared, self._steps = await prepare_with_steps(
            task, self._parts, steps_of(task), restarts_in_place=restarts_in_place, kept=kept
        )

    async def create_again(self, task: Task, status: TaskStatus) -> None:
        """Replace a container that has not been launched. Raises the errors of `prepare_with_steps`."""
        await self._parts.containers.remove(self._id)
        await self.prepare(task, status)

    async def run_steps(self) -> None:
        """Run the `pre_start` steps, at most once. Raises HookFailed."""
        steps, self._steps = self._steps, []
        await run_steps(self._id, steps, self._parts.containers)

    async def launch(self) -> None:
        """Start the process. It counts as launched even if this fails or is cancelled. Raises ContainerError."""
        self.is_launched = True
        self.found_ended = False
        self.pid = (await self._parts.containers.launch(self._id)).pid

    def note_post_start(self) -> None:
        """Remember for the next worker that the `post_start` hooks have run."""
        if self.prepared is not None:
            self.prepared.post_start_done = True

    def use_stop_signal(self, name: str) -> None:
        if self.prepared is not None:
            self.prepared.stop_signal = name

    async def evict(self, reason: str) -> None:
        """Kill the process at once, as it could keep writing during a grace period."""
        self.eviction = reason
        await self._parts.containers.signal(self._id, signal.SIGKILL)
