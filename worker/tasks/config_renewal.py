"""Updates the configs of a running task in place when the managers change them."""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import structlog

from flota.base import conditions
from flota.base.background import cancel
from flota.base.conditions import RETRY_TTL, Code
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import ConfigChange
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.preparing import renew_files

_log = structlog.get_logger("tasks")
_RETRY_INTERVAL = 1.0


class ConfigRenewal:
    """Keeps one container's config files in sync with its spec. `task` returns the current task."""

    def __init__(self, task: Callable[[], Task], parts: TaskDependencies) -> None:
        self._task = task
        self._parts = parts
        self._enabled = False
        self._renewing: asyncio.Task[None] | None = None
        self.mark_current()

    def mark_current(self) -> None:
        """Record that the container is being created with the configs of the current spec."""
        self._installed = list(self._task().spec.container.configs)

    @asynccontextmanager
    async def enabled(self) -> AsyncIterator[None]:
        """Renew configs during the block, which lasts while the container runs."""
        self._enabled = True
        self.check()
        try:
            yield
        finally:
            self._enabled = False
            await cancel(self._renewing)

    def check(self) -> None:
        """Start a renewal if the spec's configs have changed."""
        if self._enabled and self._renewing is None and self._is_outdated():
            self._renewing = asyncio.create_task(self._renew())

    def _is_outdated(self) -> bool:
        return list(self._task().spec.container.configs) != self._installed

    async def _renew(self) -> None:
        try:
            while self._is_outdated():
                task = self._task()
                container = task.spec.container
                wants_signal = container.on_config_change == ConfigChange.CONFIG_CHANGE_SIGNAL
                try:
                    if await renew_files(task, self._parts) and wants_signal:
                        await self._parts.containers.signal(task.id, signal.SIGHUP)
                    self._installed = list(container.configs)
                except (ContainerError, OSError) as error:
                    _log.warning("cannot update a task's configs, retrying", task=task.id, reason=str(error))
                    conditions.report(
                        Code.COMPONENT_FAILING, f"updating the configs of task {task.id}", str(error), ttl=RETRY_TTL
                    )
                    await asyncio.sleep(_RETRY_INTERVAL)
        finally:
            self._renewing = None
