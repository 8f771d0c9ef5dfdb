"""What a node does to implicit volumes, beyond what it does to all volumes. See flota/specs/volumes/implicit.py."""

import asyncio
import errno
import hashlib
import json
import os
import secrets
import stat
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

from flota.base.background import in_thread, to_the_end
from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import exists, is_dir, walk
from flota.base.processes import memory_budgets
from flota.specs.access.ownership import STACK
from flota.specs.volumes.implicit import IMPLICIT
from flota.specs.volumes.volume_labels import SINGLE_FILES
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver, Mount
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.volumes.refresh import ASIDE, LIST, NEW, Entry, Mode, has_listing, read_listing
from flota.worker.volumes.store import Volume, Volumes

_REFRESH = "flota.worker.volumes.refresh"
_REFRESH_LIMIT = 3600.0


def has_image_files(data: Path) -> bool:
    """Whether an image has put files into the directory. Blocks."""
    return has_listing(data)


def has_writes(data: Path) -> bool:
    """Whether a file with content is not the image's. Mount points, sockets and empty lock files do not count.

    Nor does Python's cache of the image's code. Blocks. Raises OSError.
    """
    files = read_listing(data).files
    try:
        for folder, subfolders, names in walk(data):
            subfolders[:] = [name for name in subfolders if not (files and name == "__pycache__")]
            above = f"{os.path.relpath(folder, data)}/".removeprefix("./")
            for name in names:
                with suppress(FileNotFoundError):
                    if _is_written(f"{folder}/{name}", files.get(above + name)) and above + name not in (LIST, NEW):
                        return True
    except OSError as error:
        # A program can nest folders deeper than a path reaches. They may hold files.
        if error.errno == errno.ENAMETOOLONG:
            return True
        raise
    return False


def has_edits(data: Path) -> bool:
    """Whether a task has written to a file of the image. Blocks. Raises OSError."""
    files = read_listing(data).files
    folders = set(map(os.path.dirname, files))
    folders |= {str(above) for folder in folders for above in PurePosixPath(folder).parents}
    for folder, subfolders, names in walk(data):
        above = os.path.relpath(folder, data)
        subfolders[:] = [name for name in subfolders if os.path.normpath(f"{above}/{name}") in folders]
        for path in (os.path.normpath(f"{above}/{name}") for name in names):
            with suppress(FileNotFoundError):
                if path in files and _is_written(f"{data}/{path}", files[path]):
                    return True
    return False


def _is_written(file: str, known: Entry | None) -> bool:
    status = os.lstat(file)
    is_known = known is not None and (known.size, known.mtime_ns) == (status.st_size, status.st_mtime_ns)
    return bool(status.st_size) and not is_known


def settings_of(task: Task) -> str:
    """Return a digest of the task's variables and secrets. A secret's id changes with its value."""
    container = task.spec.container
    values = sorted(container.env), sorted(secret.secret_id for secret in container.secrets)
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:32]


async def refresh(
    mode: Mode,
    content: Path,
    data: Path,
    version: tuple[str, str],
    mount_points: Sequence[str],
    users: UserNamespace | None,
    created: int = 0,
) -> None:
    """Run the program in refresh.py. `version` is the image's id and the settings. Raises ContainerError, OSError."""
    command = [sys.executable, "-P", "-m", _REFRESH, mode, str(content), *version, json.dumps(mount_points)]
    command += [str(created), str(data)]
    if users is not None and (seen := users.inside(data)) != data:
        command[-1:] = [str(seen), str(users.path)]
    try:
        done = await processes.run(command, limit=_REFRESH_LIMIT, budget=memory_budgets.PROGRAMS)
    except TimeoutError:
        raise ContainerError(f"updating the image's files in {data} took more than {_REFRESH_LIMIT:g} s") from None
    if done.code != 0:
        raise ContainerError(f"the image's files in {data} could not be updated: {done.output}")


async def keep_replaced_files(volumes: Volumes, name: str) -> str:
    """Make a volume of the files that a refresh has set aside, and return its name; empty if there are none.

    They stay where they are until then. Raises OSError.
    """

    def move() -> str:
        aside = volumes.mountpoint(name) / ASIDE
        if not exists(aside) or not stat.S_ISDIR(aside.lstat().st_mode) or (volume := volumes.get(name)) is None:
            return ""
        now = datetime.now(UTC)
        kept = f"{name}.replaced-{now:%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
        labels = {key: value for key, value in volume.labels.items() if key == STACK} | {SINGLE_FILES: ""}
        volumes.create_files(Volume(kept, now.isoformat(), labels, {}))
        sync_directory(volumes.directory)
        aside.rename(volumes.mountpoint(kept))
        sync_directory(volumes.directory / kept)
        volumes.changed()
        return kept

    return await to_the_end(asyncio.to_thread(move))


def can_rename(data: Path, volumes: Volumes) -> bool:
    """Whether the directory is on the volumes' mount. rename(2) checks that before it looks for its source. Blocks."""
    volumes.directory.mkdir(0o700, exist_ok=True)
    try:
        (data.parent / "missing").rename(volumes.directory / ".missing")
    except OSError as error:
        return error.errno == errno.ENOENT
    return False


async def carry_over(volumes: Volumes, data: Path, name: str, labels: Mapping[str, str], user: str) -> bool:
    """Rename a task's directory to a volume, which `user` then uses. Return whether the volume has the files.

    A container keeps its mount. The volume's record is on the disk before the rename, which is the only step that
    touches the files, so a later call completes an interrupted one. Raises OSError, ContainerError.
    """
    if await asyncio.to_thread(is_dir, data):
        if not await asyncio.to_thread(can_rename, data, volumes):
            return False
    elif await asyncio.to_thread(volumes.get, name) is None:
        return False
    await volumes.create(name, Driver(), labels, user)

    def rename() -> None:
        if is_dir(data):
            sync_directory(volumes.directory)
            # This replaces only an empty directory.
            data.rename(volumes.mountpoint(name))
            sync_directory(volumes.directory / name)
            sync_directory(data.parent)

    async with volumes.lock(name):
        await in_thread(rename)
    await volumes.check_storage(Mount(source=name))
    return True


async def remove_if_unwritten(volumes: Volumes, name: str) -> None:
    """Raises OSError, FlotaError."""

    def is_unwritten(volume: Volume) -> bool:
        return IMPLICIT in volume.labels and not has_writes(volumes.mountpoint(name))

    await volumes.remove_if(name, is_unwritten)
