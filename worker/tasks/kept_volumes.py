"""Takes over the directories of a task's VOLUMEs, and reports which of them hold files."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from flota.base.background import cancel, wait_at_most
from flota.specs.volumes.image_volumes import mount_at
from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.storage.image_volumes import is_kept
from flota.worker.tasks.dependencies import Files
from flota.worker.tasks.status import StatusTracker

# Seconds between checks. A single replica's first write is urgent, because its node may be lost at any time.
_WHILE_EMPTY, _OTHERWISE = 0.5, 10.0
# Seconds that the report of a task's end waits for the last check.
_LAST_CHECK_TIMEOUT = 2.0


class KeptVolumes:
    """The kept VOLUMEs of one task. Its status is their only record."""

    def __init__(self, task: Callable[[], Task], files: Files, status: StatusTracker) -> None:
        self._task = task
        self._files = files
        self._status = status

    async def take_over(self, prepared: PreparedTask | None) -> None:
        """Fill new named volumes, and claim the directories. No predecessor may run. Raises ContainerError."""
        if prepared is None or not prepared.kept_volumes or self._status.current.container.kept_volumes:
            return
        left = self._task().inherited_volumes
        for path, directory in prepared.kept_volumes.items():
            if directory.startswith(NAMED) and directory != left.directories[path]:
                await self._files.fill_volume(directory, left.directories[path])
        await self._check(dict(prepared.kept_volumes), prepared.image_id)

    @asynccontextmanager
    async def following(self, prepared: PreparedTask | None) -> AsyncIterator[None]:
        """During the block, keep the status current."""
        has_any = prepared is not None and (prepared.kept_volumes or self._predates_them(prepared))
        following = asyncio.create_task(self._follow(prepared)) if prepared is not None and has_any else None
        try:
            yield
        finally:
            await cancel(following)

    async def check_at_end(self) -> None:
        """Notice what the program has written last."""
        if self._status.current.container.kept_volumes:
            await wait_at_most(_LAST_CHECK_TIMEOUT, self._check_again())

    def _predates_them(self, prepared: PreparedTask) -> bool:
        has_volumes = bool(prepared.unmounted_volumes or prepared.hidden_volumes)
        return has_volumes and not prepared.knows_kept_volumes and is_kept(self._task())

    async def _follow(self, prepared: PreparedTask) -> None:
        if self._predates_them(prepared) and not self._status.current.container.kept_volumes:
            with suppress(OSError):
                await self._check(await asyncio.to_thread(self._files.kept_volumes, self._task()), prepared.image_id)
        while (status := self._status.current.container).kept_volumes:
            is_single = self._task().HasField("inherited_volumes") or not prepared.knows_kept_volumes
            is_urgent = is_single and len(status.held_volumes) < len(status.kept_volumes)
            await asyncio.sleep(_WHILE_EMPTY if is_urgent else _OTHERWISE)
            await self._check_again()

    async def _check_again(self) -> None:
        status = self._status.current.container
        with suppress(OSError, ContainerError):
            await self._check(dict(status.kept_volumes), status.image_id)

    async def _check(self, kept: dict[str, str], image_id: str) -> None:
        mounts = self._task().spec.container.mounts

        def held() -> list[str]:
            # A mounted volume is not searched, as it may be on a server that hangs.
            return [path for path in sorted(kept) if mount_at(path, mounts) or self._files.holds_files(kept[path])]

        if kept:
            self._status.observe_volumes(kept, await asyncio.to_thread(held), image_id)
