"""The containers that this worker monitors, by id."""

import asyncio
from weakref import WeakValueDictionary

from flota.worker.runtime.container import (
    ContainerError,
)
from flota.worker.runtime.execution.monitor import Monitored


class KnownContainers(dict[str, Monitored]):
    """A container is listed from its creation or adoption until its removal."""

    def __init__(self) -> None:
        super().__init__()
        # A lock exists only while it is held or waited for.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def require(self, container_id: str) -> Monitored:
        """Return the container. Raises ContainerError if it is unknown."""
        if container_id not in self:
            raise ContainerError(f"there is no container {container_id}")
        return self[container_id]

    def runs(self, container_id: str) -> bool:
        """Whether the container exists and has not exited."""
        one = self.get(container_id)
        return one is not None and not one.has_ended

    def locked(self, container_id: str) -> asyncio.Lock:
        """Return the lock that serializes creating, removing and mounting one container."""
        return self._locks.setdefault(container_id, asyncio.Lock())
