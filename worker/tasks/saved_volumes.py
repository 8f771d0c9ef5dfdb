"""Saves what ended tasks have written to their images' VOLUMEs, if no later task takes that over.

Only tasks without implicit volumes need this: those from before 0.12.0, and one that was among several replicas.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import structlog

from flota.specs.sort_keys import slot_order
from flota.specs.volumes.image_volumes import ending_volumes, is_disposable
from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.images.errors import ImageNotFound
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.storage.image_volumes import is_kept
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.volumes.saved import labels_for, name_for

_log = structlog.get_logger("tasks")


@dataclass(frozen=True)
class TaskVolumes:
    """The VOLUMEs of one task."""

    task: Task
    status: TaskStatus
    prepared: PreparedTask | None
    parts: TaskDependencies

    @property
    def may_have_files(self) -> bool:
        return is_kept(self.task) and bool(self.status.container.kept_volumes or ending_volumes(self.status.container))

    async def directories(self) -> dict[str, str]:
        """Return the directory of each VOLUME whose files may matter, as `ContainerStatus.kept_volumes` names it."""
        found = dict(self.status.container.kept_volumes)
        if (ending := ending_volumes(self.status.container)) and self.prepared is not None:
            with suppress(ImageNotFound):
                image = await self.parts.images.find(self.prepared.image_id)
                numbered = enumerate(image.config.volumes, len(self.task.spec.container.mounts))
                found |= {path: f"{self.task.id}/volumes/{number}" for number, path in numbered if path in ending}
        return found

    async def save(self, path: str, directory: str, *, expires: bool) -> bool:
        """Return whether the files are in a named volume now. Raises OSError, ContainerError."""
        if directory.startswith(NAMED):
            return True
        container, ended_at = self.status.container, self.status.timestamp
        began_at = container.started_at if container.HasField("started_at") else ended_at
        name = name_for(self.task, ended_at.ToDatetime(), directory)
        labels = labels_for(self.task, path, ended_at.seconds - began_at.seconds if expires else None)
        return await self.parts.files.save_volume(directory, name, labels, is_held=path in container.kept_volumes)

    async def save_requested(self) -> None:
        """Save the VOLUMEs that the managers have named. The task has ended. Errors are logged."""
        for path, directory in (await self.directories()).items() if self.task.saved_volumes else ():
            try:
                if path in self.task.saved_volumes:
                    await self.save(path, directory, expires=True)
            except (OSError, ContainerError) as error:
                _log.warning("cannot save the files of a VOLUME", task=self.task.id, path=path, reason=str(error))


async def save_latest(tasks: Iterable[TaskVolumes]) -> list[str]:
    """Save the latest files of each service's VOLUMEs, for a node that leaves. Return a line for each failure."""
    failures = []
    latest: dict[str, Task] = {}
    settled: set[tuple[str, str]] = set()
    replicas = (one for one in tasks if is_kept(one.task) and one.task.desired_state != TaskState.TASK_STATE_REMOVE)
    for one in sorted(replicas, key=lambda one: slot_order(one.task), reverse=True):
        service_id, name = one.task.service_id, one.task.service_annotations.name
        mounts = latest.setdefault(service_id, one.task).spec.container.mounts
        for path, directory in (await one.directories()).items():
            if (service_id, path) in settled or is_disposable(path, mounts):
                continue
            try:
                if await one.save(path, directory, expires=False):
                    settled.add((service_id, path))
            except (OSError, ContainerError) as error:
                failures.append(f"cannot save the VOLUME {path} of service {name}: {error}; make room for it")
    return failures
