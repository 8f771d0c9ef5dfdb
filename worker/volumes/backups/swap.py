"""The node's part of an in-place restore: swaps restored data into volumes, and keeps their former data.

Only `_data` is renamed, so a volume keeps its record and never vanishes from the node's report. Every step is
idempotent, so it can be repeated after a crash. The managers start no task with these volumes until the whole swap has
succeeded.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime

from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import exists
from flota.rpc.errors import FailedPrecondition, FlotaError, Unavailable
from flota.v1.objects_pb2 import VolumeSwap
from flota.worker.kept_files import list_files
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import failure_marks, histories, import_records, origins, storage_markers
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, Volumes, check_name


async def swap(copies: Copies, swaps: Sequence[VolumeSwap]) -> None:
    """Swap the volumes' data. Raises FailedPrecondition if nothing has changed, or Unavailable if a retry is needed."""
    volumes = copies.volumes

    def has_begun() -> bool:
        return any(exists(volumes.directory / one.kept) for one in swaps)

    try:
        async with AsyncExitStack() as stack:
            for name in sorted({name for one in swaps for name in (one.name, one.restored, one.kept)}):
                check_name(name)
                await stack.enter_async_context(copies.unused(name))
            for one in () if await asyncio.to_thread(has_begun) else swaps:
                await asyncio.to_thread(_check, copies, one)
            for one in swaps:
                await asyncio.to_thread(_swap_one, volumes, one)
    except (FlotaError, BadContainer, OSError) as error:
        raise (Unavailable if await asyncio.to_thread(has_begun) else FailedPrecondition)(str(error)) from None
    finally:
        volumes.changed()


def _check(copies: Copies, one: VolumeSwap) -> None:
    for name in (one.name, one.restored):
        if (volume := copies.volumes.get(name)) is None or volume.copy_of:
            raise FailedPrecondition(f"volume {name} is missing")
        if obstacle := copies.obstacle(volume):
            raise FailedPrecondition(obstacle)
    if not one.undo and exists(copies.volumes.directory / one.restored / "users"):
        raise FailedPrecondition(f"volume {one.restored} was mounted, and may differ from the backup: remove it")


def _swap_one(volumes: Volumes, one: VolumeSwap) -> None:
    data, restored, kept = map(volumes.mountpoint, (one.name, one.restored, one.kept))
    if exists(restored):
        kept.parent.mkdir(exist_ok=True)
        sync_directory(volumes.directory)
        # `filling` marks an unfinished copy of an image's files into the former data, so it no longer applies.
        (data.parent / "filling").unlink(missing_ok=True)
        storage_markers.forget(data.parent)
        import_records.forget(data.parent)
        if exists(data):
            # The history may exist only in the record, which stays behind.
            histories.copy(data, data)
            list_files.copy(data, kept)
            data.rename(kept)
        failure_marks.move(data.parent, kept.parent)
        volume = volumes.get(one.name) or Volume(one.name, "")
        volumes.write(Volume(one.kept, datetime.now(UTC).isoformat(), volume.labels))
        if former := origins.recorded(kept.parent, volume):
            origins.record(restored.parent, volume, former)
        # The former data is kept, so the restored data may replace its copies and backups.
        histories.supersede(kept, restored)
        list_files.hand_over(restored, data)
        restored.rename(data)
        sync_directory(data.parent)
    failure_marks.move(restored.parent, data.parent)
    import_records.move(restored.parent, data.parent)
    histories.remember(data)
    mounts.delete(restored.parent)
