"""Takes over the directories of a task's VOLUMEs and shipped files, and reports which of them hold files."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress

from flota.base.background import cancel, wait_at_most
from flota.rpc.errors import FlotaError
from flota.specs.volumes.image_volumes import ending_volumes, is_shipped, mount_at, target_of
from flota.specs.volumes.kept_files import NAMED
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.storage.image_volumes import is_kept
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.status import StatusTracker

# Seconds between checks. A single replica's first write is urgent, because its node may be lost at any time.
_WHILE_EMPTY, _OTHERWISE = 0.5, 10.0
# A pause is at least this many times as long as a check, which may search many files of the image.
_PAUSE_FACTOR = 100
# Seconds that the report of a task's end waits for the last check.
_LAST_CHECK_TIMEOUT = 2.0


class KeptVolumes:
    """The kept VOLUMEs of one task. Its status is their only record."""

    def __init__(self, task: Callable[[], Task], parts: TaskDependencies, status: StatusTracker) -> None:
        self._task = task
        self._files, self._images = parts.files, parts.images
        self._status = status

    async def take_over(self, prepared: PreparedTask | None) -> bool:
        """Fill and update the volumes, and report them. No predecessor may run. Raises ContainerError, OSError.

        Returns whether the container must be created again, because it has entered a directory of the former version.
        """
        if prepared is None or not prepared.kept_volumes or self._status.current.container.kept_volumes:
            return False
        task = self._task()
        left = task.inherited_volumes
        for path, directory in prepared.kept_volumes.items():
            if not directory.startswith(NAMED):
                continue
            former = directory if left.starts_beside else left.directories.get(path, directory)
            former = await self._files.carry_over(task, path, former)
            if is_receiving := former != directory:
                await self._files.fill_volume(directory, former)
            is_updated = left.makes_volumes and (is_receiving or mount_at(path, task.spec.container.mounts) is None)
            if is_updated and (aside := await self._files.update_image_files(task, prepared.image_id, path, directory)):
                self._status.observe_replaced_files(path, aside)
        await self._check(dict(prepared.kept_volumes), prepared.image_id)
        return bool(left.directories) and await asyncio.to_thread(self._files.has_stale_working_directory, task.id)

    @asynccontextmanager
    async def following(self, prepared: PreparedTask | None) -> AsyncIterator[None]:
        """During the block, keep the status current."""
        has_any = prepared is not None and (
            prepared.kept_volumes or self._has_unmounted(prepared) or self._own_copies()
        )
        following = asyncio.create_task(self._follow(prepared)) if prepared is not None and has_any else None
        try:
            yield
        finally:
            await cancel(following)

    async def check_at_end(self) -> None:
        """Notice what the program has written last."""
        if self._status.current.container.kept_volumes:
            await wait_at_most(_LAST_CHECK_TIMEOUT, self._check_again())

    def directories(self, prepared: PreparedTask | None) -> set[tuple[str, str]]:
        """Return the directories that the task has, or may take over, each after its path."""
        own = self._status.current.container.kept_volumes or (prepared or PreparedTask()).kept_volumes
        return {*own.items(), *self._task().inherited_volumes.directories.items()}

    async def remove_unwritten(self, prepared: PreparedTask | None, of_others: Callable[[], Collection[str]]) -> None:
        """Delete the unwritten implicit volumes of a deleted task, unless they are among those `of_others`.

        Such a volume may have empty files and directories, so it stays while a task could pass it on.
        """
        task, status = self._task(), self._status.current.container
        held = {*status.held_volumes, *task.inherited_volumes.held}
        for path, directory in sorted(self.directories(prepared)):
            is_implicit = directory.startswith(NAMED) and mount_at(path, task.spec.container.mounts) is None
            if is_implicit and path not in held and directory not in of_others():
                await self._files.remove_if_unwritten(directory)

    def _has_unmounted(self, prepared: PreparedTask) -> bool:
        return bool(prepared.unmounted_volumes or prepared.hidden_volumes) and is_kept(self._task())

    def _own_copies(self) -> dict[str, int]:
        """Return by path the indexes of a replica's shipped files that have no implicit volume."""
        task, kept = self._task(), self._status.current.container.kept_volumes
        mounts = enumerate(task.spec.container.mounts if is_kept(task) else ())
        return {target_of(one): index for index, one in mounts if is_shipped(one) and target_of(one) not in kept}

    async def _follow(self, prepared: PreparedTask) -> None:
        if not prepared.knows_kept_volumes and not self._status.current.container.kept_volumes:
            with suppress(OSError, ContainerError):
                await self._check(await asyncio.to_thread(self._files.kept_volumes, self._task()), prepared.image_id)
        # The fastest of the last checks counts, so that a stall of the node does not delay the next one.
        loop, durations = asyncio.get_running_loop(), deque([0.0], maxlen=3)
        while (status := self._status.current.container).kept_volumes or ending_volumes(status) or self._own_copies():
            is_single = self._task().HasField("inherited_volumes") or not prepared.knows_kept_volumes
            is_urgent = is_single and len(status.held_volumes) < len(status.kept_volumes)
            await asyncio.sleep(max(min(durations) * _PAUSE_FACTOR, _WHILE_EMPTY if is_urgent else _OTHERWISE))
            began = loop.time()
            await self._carry_over_others(prepared)
            await self._carry_over_shipped(prepared)
            await self._check_again()
            durations.append(loop.time() - began)

    async def _carry_over_others(self, prepared: PreparedTask) -> None:
        """Turn the VOLUMEs with files of the image into volumes, if the container was created without such."""
        task, status = self._task(), self._status.current.container
        if task.inherited_volumes.makes_volumes and ending_volumes(status):
            with suppress(OSError, ContainerError):
                kept = dict(status.kept_volumes)
                await self._check(
                    kept | await self._files.carry_over_others(task, prepared.image_id, kept), prepared.image_id
                )

    async def _carry_over_shipped(self, prepared: PreparedTask) -> None:
        """Make volumes for the own copies of a task that began under release 0.11.0, or beside other tasks."""
        task = self._task()
        mounts = task.spec.container.mounts
        sources = dict.fromkeys(one.source for one in mounts if one.type == Mount.TYPE_IMAGE)
        image_ids = dict(zip(sources, prepared.mounted_image_ids, strict=False))
        for path, index in self._own_copies().items() if task.inherited_volumes.keeps_shipped_files else ():
            with suppress(OSError, ContainerError, FlotaError):
                image = await self._images.find(image_ids.get(source := mounts[index].source, source))
                volume = await self._files.carry_over_shipped(task, index, image.layers)
                await self._check({**self._status.current.container.kept_volumes, path: volume}, prepared.image_id)

    async def _check_again(self) -> None:
        status = self._status.current.container
        with suppress(OSError, ContainerError):
            await self._check(dict(status.kept_volumes), status.image_id)

    async def _check(self, kept: dict[str, str], image_id: str) -> None:
        task, status = self._task(), self._status.current.container
        left, mounts = task.inherited_volumes, task.spec.container.mounts
        kept = {path: await self._files.carry_over(task, path, directory) for path, directory in kept.items()}
        # A volume that was written once stays so, also if its files are deleted.
        inherited = (path for path in left.held if left.directories.get(path) == kept.get(path))
        written = {path for path in (*status.held_volumes, *inherited) if kept.get(path, "").startswith(NAMED)}

        def search() -> tuple[list[str], list[str], list[str]]:
            # A mounted volume is not searched, as it may be on a server that hangs.
            own = [path for path in sorted(kept) if not mount_at(path, mounts)]
            # The writes to a task's own copy reach the volume only when the task ends.
            copies = (index for index, one in enumerate(mounts) if is_shipped(one) and target_of(one) in own)
            in_copies = {target_of(mounts[index]) for index in copies if self._files.has_written(task.id, index)}
            written.update(in_copies)
            empty = [path for path in own if path not in written and not self._files.holds_files(kept[path])]
            seeded = [path for path in own if self._files.has_image_files(kept[path])]
            known = {*status.edited_volumes, *in_copies}
            edited = [one for one in seeded if one in known or (one not in empty and self._files.has_edits(kept[one]))]
            return sorted(kept.keys() - empty), seeded, edited

        if kept:
            held, seeded, edited = await asyncio.to_thread(search)
            self._status.observe_volumes(kept, held, image_id, seeded, edited)
