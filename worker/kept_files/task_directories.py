"""Saves what ended tasks have written to their images' VOLUMEs, if no later task takes that over.

Only tasks without implicit volumes need this: those from before 0.12.0, and one that was among several replicas.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import structlog

from flota.specs.sort_keys import slot_order
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import ending_volumes, is_disposable
from flota.specs.volumes.kept_paths import KeptPaths
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import KeptPath, TaskState, TaskStatus
from flota.worker.images.errors import ImageNotFound
from flota.worker.kept_files.node_files import FindImage
from flota.worker.kept_files.places import is_kept, own_directory
from flota.worker.kept_files.saved import labels_for, name_for
from flota.worker.kept_files.saving import Saving
from flota.worker.runtime.container import ContainerError

_log = structlog.get_logger("tasks")


@dataclass(frozen=True)
class TaskVolumes:
    """The VOLUMEs of one task."""

    task: Task
    status: TaskStatus
    prepared: PreparedTask | None
    saving: Saving
    find_image: FindImage

    @property
    def may_have_files(self) -> bool:
        status = self.status.container
        return is_kept(self.task) and bool(kept_paths.reported(status) or ending_volumes(status))

    async def directories(self) -> KeptPaths:
        """Return the place of each VOLUME whose files may matter."""
        found = kept_paths.reported(self.status.container)
        if (ending := ending_volumes(self.status.container)) and self.prepared is not None:
            with suppress(ImageNotFound):
                image = await self.find_image(self.prepared.image_id)
                numbered = enumerate(image.config.volumes, len(self.task.spec.container.mounts))
                found |= {
                    path: own_directory(path, self.task.id, number) for number, path in numbered if path in ending
                }
        return found

    async def save(self, kept: KeptPath, *, expires: bool) -> bool:
        """Return whether the files are in a named volume now. Raises OSError, ContainerError."""
        if kept.volume:
            return True
        container, ended_at = self.status.container, self.status.timestamp
        began_at = container.started_at if container.HasField("started_at") else ended_at
        name = name_for(self.task, ended_at.ToDatetime(), kept.directory)
        labels = labels_for(self.task, kept.path, ended_at.seconds - began_at.seconds if expires else None)
        return await self.saving.save_volume(kept, name, labels, is_held=kept.path in kept_paths.reported(container))

    async def save_requested(self) -> None:
        """Save the VOLUMEs that the managers have named. The task has ended. Errors are logged."""
        for path, kept in (await self.directories()).items() if self.task.saved_volumes else ():
            try:
                if path in self.task.saved_volumes:
                    await self.save(kept, expires=True)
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
        for path, kept in (await one.directories()).items():
            if (service_id, path) in settled or is_disposable(path, mounts):
                continue
            try:
                if await one.save(kept, expires=False):
                    settled.add((service_id, path))
            except (OSError, ContainerError) as error:
                failures.append(f"cannot save the VOLUME {path} of service {name}: {error}; make room for it")
    return failures
