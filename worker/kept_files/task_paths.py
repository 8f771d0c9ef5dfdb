"""Takes over a task's kept paths, and reports which of them are written."""

import asyncio
import copy
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from flota.base.background import cancel, wait_at_most
from flota.rpc.errors import FlotaError
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import ending_volumes, is_shipped, mount_at, target_of
from flota.specs.volumes.kept_paths import KeptPaths, is_held, is_same_place
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import ContainerStatus, KeptPath, Mount
from flota.worker.kept_files.node_files import FindImage, KeptFiles
from flota.worker.kept_files.places import is_kept
from flota.worker.kept_files.writes import Digests
from flota.worker.runtime.container import ContainerError

# Seconds between checks. A single replica's first write is urgent, because its node may be lost at any time.
_WHILE_EMPTY, _OTHERWISE = 0.5, 10.0
# A pause is at least this many times as long as a check, which may search many files of the image.
_PAUSE_FACTOR = 100
# Seconds that the report of a task's end waits for the last check.
_LAST_CHECK_TIMEOUT = 2.0


@dataclass(frozen=True)
class TaskPaths:
    """The kept paths of one task. Its status is their only record, and `_report` changes it."""

    _task: Callable[[], Task]
    _status: Callable[[], ContainerStatus]
    _report: Callable[[KeptPaths, str], None]
    _files: KeptFiles
    _find_image: FindImage
    _digests: dict[str, Digests] = field(default_factory=dict)

    @property
    def _reported(self) -> KeptPaths:
        return kept_paths.reported(self._status())

    async def take_over(self, prepared: PreparedTask | None) -> bool:
        """Fill and update the volumes, and report them. No predecessor may run. Raises ContainerError, OSError.

        Returns whether the container must be created again, because it has entered a directory of the former version.
        """
        if prepared is None or not (paths := kept_paths.prepared_paths(prepared)) or self._reported:
            return False
        task, volumes = self._task(), self._files.volumes
        left, inherited = task.inherited_volumes, kept_paths.inherited(task.inherited_volumes)
        for path, kept in paths.items():
            if not kept.volume:
                continue
            former = kept if left.starts_beside else inherited.get(path, kept)
            former = await self._files.carrying.carry_over(task, former)
            if is_receiving := not is_same_place(former, kept):
                await volumes.fill_volume(kept, former)
            if left.makes_volumes and (is_receiving or mount_at(path, task.spec.container.mounts) is None):
                kept.replaced_volume = await volumes.update_image_files(task, prepared.image_id, kept)
        await self._check(paths, prepared.image_id)
        return bool(inherited) and await asyncio.to_thread(volumes.has_stale_working_directory, task.id)

    @asynccontextmanager
    async def following(self, prepared: PreparedTask | None) -> AsyncIterator[None]:
        """During the block, keep the status current."""
        has_any = prepared is not None and (
            kept_paths.prepared_paths(prepared) or self._has_unmounted(prepared) or self._own_copies()
        )
        following = asyncio.create_task(self._follow(prepared)) if prepared is not None and has_any else None
        try:
            yield
        finally:
            await cancel(following)

    async def check_at_end(self) -> None:
        """Notice what the program has written last."""
        if self._reported:
            await wait_at_most(_LAST_CHECK_TIMEOUT, self._check_again())

    def volumes(self, prepared: PreparedTask | None) -> set[tuple[str, str]]:
        """Return the volumes that the task has, or may take over, each after its path."""
        own = self._reported or kept_paths.prepared_paths(prepared or PreparedTask())
        paths = (*own.values(), *kept_paths.inherited(self._task().inherited_volumes).values())
        return {(kept.path, kept.volume) for kept in paths if kept.volume}

    async def remove_unwritten(self, prepared: PreparedTask | None, of_others: Callable[[], Collection[str]]) -> None:
        """Delete the unwritten implicit volumes of a deleted task, unless they are among those `of_others`.

        Such a volume may have empty files and directories, so it stays while a task could pass it on.
        """
        task = self._task()
        held = kept_paths.held(self._reported or kept_paths.inherited(task.inherited_volumes))
        for path, name in sorted(self.volumes(prepared)):
            if mount_at(path, task.spec.container.mounts) is None and path not in held and name not in of_others():
                await self._files.volumes.remove_if_unwritten(name)

    def _has_unmounted(self, prepared: PreparedTask) -> bool:
        return bool(prepared.unmounted_volumes or prepared.hidden_volumes) and is_kept(self._task())

    def _shipped(self) -> dict[str, int]:
        """Return by path the indexes of the task's shipped files."""
        return {
            target_of(one): index for index, one in enumerate(self._task().spec.container.mounts) if is_shipped(one)
        }

    def _own_copies(self) -> dict[str, int]:
        """Likewise for those of a replica that have no implicit volume."""
        shipped = self._shipped() if is_kept(self._task()) else {}
        return {path: index for path, index in shipped.items() if path not in self._reported}

    async def _follow(self, prepared: PreparedTask) -> None:
        if not prepared.knows_kept_volumes and not self._reported:
            with suppress(OSError, ContainerError):
                found = await asyncio.to_thread(self._files.carrying.of_unreported, self._task())
                await self._check(found, prepared.image_id)
        # The fastest of the last checks counts, so that a stall of the node does not delay the next one.
        loop, durations = asyncio.get_running_loop(), deque([0.0], maxlen=3)
        while (paths := self._reported) or ending_volumes(self._status()) or self._own_copies():
            is_single = self._task().HasField("inherited_volumes") or not prepared.knows_kept_volumes
            is_urgent = is_single and any(kept.state != KeptPath.STATE_WRITTEN for kept in paths.values())
            await asyncio.sleep(max(min(durations) * _PAUSE_FACTOR, _WHILE_EMPTY if is_urgent else _OTHERWISE))
            began = loop.time()
            await self._carry_over_others(prepared)
            await self._carry_over_shipped(prepared)
            await self._check_again()
            durations.append(loop.time() - began)

    async def _carry_over_others(self, prepared: PreparedTask) -> None:
        """Turn the VOLUMEs with files of the image into volumes, if the container was created without such."""
        if self._task().inherited_volumes.makes_volumes and ending_volumes(self._status()):
            with suppress(OSError, ContainerError):
                others = await self._files.carrying.carry_over_others(self._task(), prepared.image_id, self._reported)
                await self._check(self._reported | others, prepared.image_id)

    async def _carry_over_shipped(self, prepared: PreparedTask) -> None:
        """Make volumes for the own copies of a task that began under release 0.11.0, or beside other tasks."""
        task = self._task()
        mounts = task.spec.container.mounts
        sources = dict.fromkeys(one.source for one in mounts if one.type == Mount.TYPE_IMAGE)
        image_ids = dict(zip(sources, prepared.mounted_image_ids, strict=False))
        for path, index in self._own_copies().items() if task.inherited_volumes.keeps_shipped_files else ():
            with suppress(OSError, ContainerError, FlotaError):
                image = await self._find_image(image_ids.get(source := mounts[index].source, source))
                kept = await self._files.carrying.carry_over_shipped(task, index, image.layers)
                await self._check(self._reported | {path: kept}, prepared.image_id)

    async def _check_again(self) -> None:
        with suppress(OSError, ContainerError):
            await self._check(self._reported, self._status().image_id)

    async def _check(self, paths: KeptPaths, image_id: str) -> None:
        task = self._task()
        known = [await self._files.carrying.carry_over(task, kept) for kept in paths.values()]
        if known:
            self._report(
                await asyncio.to_thread(lambda: {one.path: self._inspect(task, one) for one in known}), image_id
            )

    def _inspect(self, task: Task, known: KeptPath) -> KeptPath:
        """Return the path's present record. Blocks."""
        path = known.path
        # A mounted volume is not searched, as it may be on a server that hangs.
        if mount_at(path, task.spec.container.mounts) is not None:
            kept = copy.deepcopy(known)
            kept.state = KeptPath.STATE_WRITTEN
            return kept
        kept = self._files.volumes.inspect(known, self._digests.setdefault(path, {}))
        # The writes to a task's own copy reach the volume only when the task ends.
        if (index := self._shipped().get(path)) is not None and self._files.saving.has_written(task.id, index):
            kept.state, kept.edited_files[:], kept.has_other_writes = KeptPath.STATE_WRITTEN, [path], True
        # A spool is often empty, so a volume stays held after its files are deleted. An update ends that.
        left = task.inherited_volumes
        former = KeptPath() if left.image_id else kept_paths.inherited(left).get(path, KeptPath())
        if kept.volume and not is_held(kept) and (is_held(known) or (is_held(former) and is_same_place(former, kept))):
            kept.state = KeptPath.STATE_EMPTIED
        return kept
