"""Pauses containers: the OCI runtime freezes their processes through the kernel's cgroup freezer.

A frozen process handles a signal only once it is thawed. Stopping a container therefore includes `thaw`, and an exec
first awaits `thawed`. After a restart the worker asks the kernel which containers are frozen.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.runtime.execution.oci import Program

# The freeze timeout in seconds. A process freezes on its next return from the kernel, which slow storage may delay.
_STOP_LIMIT = 10.0
_STOP_PAUSE = 0.002
_RUN_LIMIT = 30.0


class Freezer:
    """Freezes and thaws containers, and tracks which are frozen. Call all methods on the event loop."""

    def __init__(self, program: Program, cgroups: Cgroups) -> None:
        self._program = program
        self._cgroups = cgroups
        # Frozen containers; the event is set when the container is thawed.
        self._frozen: dict[str, asyncio.Event] = {}
        # Containers that a helper process freezes briefly to copy their volumes. The event is set afterwards.
        self._resting: dict[str, asyncio.Event] = {}

    @contextmanager
    def resting(self, container_ids: Iterable[str]) -> Iterator[None]:
        """Mark containers as frozen by a helper for the duration of the block, so that `thawed` waits for them."""
        over, ids = asyncio.Event(), set(container_ids)
        self._resting |= dict.fromkeys(ids, over)
        try:
            yield
        finally:
            self._resting = {id: event for id, event in self._resting.items() if event is not over}
            over.set()

    async def rested(self, container_id: str) -> None:
        """Wait until no helper is freezing the container (see `resting`)."""
        while (over := self._resting.get(container_id)) is not None:
            await over.wait()

    def adopt(self, container_ids: Iterable[str]) -> None:
        """Ask the kernel which of these containers are frozen, after a restart."""
        for one in container_ids:
            if self._cgroups.is_frozen(one):
                self._frozen[one] = asyncio.Event()

    def is_frozen(self, container_id: str) -> bool:
        """Whether the container is frozen."""
        return container_id in self._frozen

    async def freeze(self, container_id: str) -> None:
        """Freeze a container and wait until all its processes are frozen. Raises ContainerError, after thawing it."""
        await self.rested(container_id)
        if container_id in self._frozen:
            return
        self._frozen[container_id] = asyncio.Event()
        try:
            await self._run("pause", container_id)
            await self._stopped(container_id)
        except BaseException:
            self.forget(container_id)
            raise

    async def _stopped(self, container_id: str) -> None:
        """Wait until all processes are frozen. On cgroup v2, crun only requests the freeze."""
        try:
            async with asyncio.timeout(_STOP_LIMIT):
                while True:
                    if self._cgroups.is_all_frozen(container_id):
                        return
                    await asyncio.sleep(_STOP_PAUSE)
        except TimeoutError:
            await self._run("resume", container_id)
            raise ContainerError(
                f"container {container_id} could not be paused: one of its processes did not stop "
                f"within {_STOP_LIMIT:.0f} s (it may wait for a disk or a server)"
            ) from None

    async def thaw(self, container_id: str) -> None:
        """Thaw a container; does nothing if it is not frozen. Raises ContainerError."""
        if container_id in self._frozen:
            await self._run("resume", container_id)
            self.forget(container_id)

    async def thawed(self, container_id: str) -> None:
        """Wait until the container is not frozen."""
        while (frozen := self._frozen.get(container_id) or self._resting.get(container_id)) is not None:
            await frozen.wait()

    def forget(self, container_id: str) -> None:
        """Mark a container as thawed or removed, and wake its waiters."""
        if (frozen := self._frozen.pop(container_id, None)) is not None:
            frozen.set()

    async def _run(self, verb: str, container_id: str) -> None:
        failure = f"{self._program.name} could not {verb} container {container_id}"
        try:
            done = await processes.run(self._program.arguments(verb, container_id), limit=_RUN_LIMIT)
        except TimeoutError:
            raise ContainerError(f"{failure} within {_RUN_LIMIT:g} s") from None
        if done.code != 0:
            raise ContainerError(f"{failure}: {done.output}")
