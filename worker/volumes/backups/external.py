"""Restores a volume with driver options into the storage that they name: a share, a disk or a directory.

The storage must be empty. The files are restored into a temporary directory on the storage, and the directory is
renamed once complete. Its content is then moved to the storage's root. If that move is interrupted, the next restore
resumes the move without downloading again.
"""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

from flota.base.background import to_the_end
from flota.base.files.durable_files import sync_directory
from flota.base.files.path_checks import exists, lexists
from flota.rpc.errors import AlreadyExists, FailedPrecondition
from flota.worker.files import private_directories
from flota.worker.runtime.filesystem import mounts, network_shares
from flota.worker.volumes import driver_mounts

_PARTIAL, _COMPLETE = ".flota-restore.part", ".flota-restore"
_LOST_AND_FOUND = "lost+found"


async def fill(name: str, options: Mapping[str, str], root: Path, download: Callable[[Path], Awaitable[Path]]) -> None:
    """Mount the storage at `root`, and restore into it. The caller must `unmount` it.

    Raises AlreadyExists, FailedPrecondition, ContainerError, OSError, and the errors of `download`.
    """
    entries = await _mount(name, options, root)
    unfinished, complete = root / _PARTIAL, root / _COMPLETE
    if _COMPLETE not in entries:
        if entries - {_PARTIAL, _LOST_AND_FOUND}:
            raise AlreadyExists(
                f"volume {name} is stored at {options.get('device')}, which has files, and a restore replaces "
                "nothing: use them, move them away, or restore under another name"
            )
        try:
            await asyncio.to_thread(mounts.delete, unfinished)
            await asyncio.to_thread(unfinished.mkdir, 0o700)
            await asyncio.to_thread((await download(unfinished)).rename, complete)
        finally:
            await to_the_end(asyncio.to_thread(mounts.delete, unfinished))
    await to_the_end(asyncio.to_thread(_move_up, complete))


async def require_files(name: str, options: Mapping[str, str], root: Path) -> None:
    """Mount the storage at `root`, and check that it has files. The caller must `unmount` it.

    Raises FailedPrecondition, ContainerError, OSError.
    """
    entries, device = await _mount(name, options, root), options.get("device")
    if _COMPLETE in entries:
        raise FailedPrecondition(f"{device} has an unfinished restore")
    if not entries - {_PARTIAL, _LOST_AND_FOUND}:
        raise FailedPrecondition(f"{device} has no files")


async def _mount(name: str, options: Mapping[str, str], root: Path) -> set[str]:
    """Mount the storage at `root`, and return the names in it."""
    await asyncio.to_thread(private_directories.directory, root.parent)
    await asyncio.to_thread(root.mkdir)
    await driver_mounts.mount(name, options, root)
    return set(await network_shares.call(root, partial(os.listdir, root)))


async def unmount(root: Path) -> None:
    """Unmount the storage and remove its mount point, if there is one. Raises OSError."""
    if await asyncio.to_thread(exists, root.parent) and root.name in await asyncio.to_thread(os.listdir, root.parent):
        await network_shares.call(("unmount", root.name), partial(mounts.unmount, root))
        await asyncio.to_thread(root.rmdir)


def _move_up(complete: Path) -> None:
    root, wanted = complete.parent, complete.stat()
    if (root.stat().st_uid, root.stat().st_gid) != (wanted.st_uid, wanted.st_gid):
        os.chown(root, wanted.st_uid, wanted.st_gid)
    shutil.copymode(complete, root)
    for entry in complete.iterdir():
        # An empty lost+found is replaced; any other entry was written by a task since the restore began.
        if entry.name != _LOST_AND_FOUND and lexists(root / entry.name):
            raise FailedPrecondition(f"{entry.name} has appeared in the storage: the backup is left in {_COMPLETE}")
        entry.rename(root / entry.name)
    complete.rmdir()
    sync_directory(root)
