"""Names and makes the volumes of saved and replaced files."""

import asyncio
import errno
import hashlib
import os
import re
import secrets
import zlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread
from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import is_dir, is_symlink, matching
from flota.rpc.errors import FlotaError
from flota.specs.access.ownership import STACK
from flota.specs.volumes.kept_names import original_of
from flota.specs.volumes.volume_labels import DELETED_VERSIONS, SAVED_PATH, SAVED_RUN_TIME, SINGLE_FILES
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver
from flota.worker.kept_files.merging import Conflict, merge
from flota.worker.kept_files.refresh import ASIDE
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.filling import copy_up
from flota.worker.volumes.store import Volume, Volumes
from flota.worker.volumes.transfer.system import sync_file_system


def name_for(task: Task, time: datetime, directory: str) -> str:
    """Return the name of the volume for a directory of the task. A second attempt must give the same arguments."""
    return f"{task.service_annotations.name}.saved-{time:%Y%m%d-%H%M%S}-{zlib.crc32(directory.encode()) & 0xFFFF:04x}"


def merged_name(task: Task, path: str) -> str:
    """Return the name of the volume for all writes of the task's service to that path on this node."""
    folder = re.sub("[^a-zA-Z]", "", PurePosixPath(path).name)[:20]
    # The label makes the name differ from that of 0.12.0, whose files must never become older versions.
    digest = hashlib.sha256(f"{task.service_id} {task.node_id} {path} {DELETED_VERSIONS}".encode()).hexdigest()[:12]
    return f"{task.service_annotations.name}.saved-{folder}-{digest}"


def labels_for(task: Task, path: str, run_time: int | None) -> dict[str, str]:
    """Return that volume's labels. With the seconds that the task ran, a prune removes it once its service is gone."""
    labels = {SAVED_PATH: path}
    if run_time is not None:
        labels[SAVED_RUN_TIME] = str(max(0, run_time))
    if stack := task.service_annotations.labels.get(STACK):
        labels[STACK] = stack
    return labels


async def save(volumes: Volumes, data: Path, name: str, labels: Mapping[str, str]) -> None:
    """Move the directory into a new volume, or complete an interrupted attempt. Raises OSError, ContainerError."""
    await volumes.create(name, Driver(), labels)
    target = volumes.mountpoint(name)
    try:
        async with volumes.lock(name):
            await _move_or_copy(data, target)
    except OSError, ContainerError:
        # An empty volume would pass for the files. One with files is from an earlier attempt.
        with suppress(FlotaError):
            if not await asyncio.to_thread(has_data, target):
                await volumes.remove(name)
        raise
    await asyncio.to_thread(sync_directory, target.parent)
    await asyncio.to_thread(mounts.delete, data)
    volumes.changed()


async def confirm(volumes: Volumes, name: str, labels: Mapping[str, str]) -> bool:
    """Return whether the volume exists. If no prune may remove it, drop its run time. Raises OSError."""
    async with volumes.lock(name):
        volume = await asyncio.to_thread(volumes.get, name)
        if volume is not None and SAVED_RUN_TIME in volume.labels and SAVED_RUN_TIME not in labels:
            # The end of the task has saved the files before the leave could.
            await asyncio.to_thread(volumes.write, replace(volume, labels=dict(labels)))
            volumes.changed()
    return volume is not None


async def _move_or_copy(data: Path, target: Path) -> None:
    try:
        await asyncio.to_thread(data.rename, target)
    except OSError as error:
        # The volumes have a disk of their own.
        if error.errno != errno.EXDEV:
            raise
        descriptor = await asyncio.to_thread(os.open, target, os.O_RDONLY | os.O_DIRECTORY)
        try:
            await copy_up(data, target)
            await asyncio.to_thread(sync_file_system, descriptor)
        finally:
            await in_thread(os.close, descriptor)


async def keep_replaced_files(volumes: Volumes, name: str) -> str:
    """Merge the files that were set aside in a volume into its volume of replaced files, and return that one's name.

    The name is empty if there are no such files. They stay where they are until then. Raises OSError.
    """
    aside = volumes.mountpoint(name) / ASIDE

    def find_or_create() -> str:
        if is_symlink(aside) or not is_dir(aside) or (volume := volumes.get(name)) is None:
            return ""
        for found in filter(None, (volumes.get(one.name) for one in matching(volumes.directory, f"{name}.replaced-*"))):
            if original_of(found.name) == name and {SINGLE_FILES, DELETED_VERSIONS} <= found.labels.keys():
                return found.name
        now = datetime.now(UTC)
        labels = {key: value for key, value in volume.labels.items() if key == STACK}
        kept = f"{name}.replaced-{now:%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
        volumes.create_files(Volume(kept, now.isoformat(), labels | {SINGLE_FILES: "", DELETED_VERSIONS: "0"}, {}))
        sync_directory(volumes.directory)
        return kept

    def move(kept: str) -> None:
        conflict = Conflict.RENAME_ARRIVING if volumes.users(kept) else Conflict.RENAME_PRESENT
        merge(aside, volumes.mountpoint(kept), conflict)
        mounts.delete(aside)
        volumes.changed()

    if kept := await in_thread(find_or_create):
        async with volumes.lock(kept):
            await in_thread(move, kept)
    return kept
