"""Restores a backup into a directory that no container uses yet."""

import asyncio
import os
import stat
from collections.abc import Sequence
from itertools import batched
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files import path_checks
from flota.base.files.complete_io import raise_if_disk_error
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.repository import VOLUME_ROOT, Repository
from flota.specs.volumes.free_space import Size
from flota.v1.backups_pb2 import BackupSnapshot
from flota.worker.runtime.execution import processes
from flota.worker.volumes import space
from flota.worker.volumes.transfer import system, tree

_MIN_SPARSE = 1 << 20
_TIMEOUT = 3600.0
_BATCH_SIZE = 200
_DIG = 'for file; do fallocate --dig-holes -- "$file"; done'


def measure(data: Path) -> tuple[int, int, Size]:
    """Return the total size of the files, how many of those bytes are holes, and the disk space of the tree. Blocks.

    Raises UnreadableFile, OSError.
    """

    def check(error: OSError) -> None:
        tree.raise_if_unreadable(error, os.path.relpath(error.filename or data, data))

    size = holes = blocks = files = 0
    linked: set[int] = set()
    for folder, folders, names in os.walk(data, onerror=check):
        for name in (*folders, *names):
            try:
                status = os.lstat(f"{folder}/{name}")
            except FileNotFoundError:
                # Files may disappear, because the volume is in use.
                continue
            except OSError as error:
                check(error)
                raise
            blocks += status.st_blocks
            files += 1
            if stat.S_ISREG(status.st_mode) and status.st_ino not in linked:
                if status.st_nlink > 1:
                    linked.add(status.st_ino)
                size += status.st_size
                holes += max(0, status.st_size - status.st_blocks * 512) if status.st_size >= _MIN_SPARSE else 0
    return size, holes, Size(blocks * 512, files)


async def needed_bytes(repository: Repository, snapshot: BackupSnapshot) -> int:
    """Return the minimum disk space in bytes that the restore needs. Raises ResticError."""
    keeps_holes = bool(snapshot.hole_bytes) and await repository.restores_holes()
    return max(0, snapshot.size_bytes - snapshot.hole_bytes * keeps_holes)


async def download(repository: Repository, snapshot: BackupSnapshot, work: Path, paths: Sequence[str] = ()) -> Path:
    """Restore all files, or only `paths`, into the empty directory `work`, and return the volume's root.

    Raises ResticError, NoSpace, OSError.
    """
    await asyncio.to_thread(
        space.require, work, "the restore", 0 if paths else await needed_bytes(repository, snapshot)
    )
    sparse = await repository.restores_holes()
    # syncfs(2) reports a failed write that another process has already seen only to descriptors that were open then.
    descriptor = await asyncio.to_thread(os.open, work, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        async with space.watching(work, "the restore"):
            await repository.restore(snapshot.id, work, sparse, paths)
        for path in paths:
            if not await asyncio.to_thread(path_checks.lexists, work / VOLUME_ROOT / path):
                raise ResticError(f"backup {snapshot.id[:8]} has no {path!r}")
        data = await finish(work, dig_holes=not sparse)
        await asyncio.to_thread(system.sync_file_system, descriptor)
    finally:
        await in_thread(os.close, descriptor)
    return data


async def finish(work: Path, dig_holes: bool) -> Path:
    """Sync the restored data to disk, and return the only directory in `work`. Raises ResticError, OSError."""
    listed = tree.list_of(work / VOLUME_ROOT)
    entries = await asyncio.to_thread(lambda: [(one, one.lstat()) for one in work.iterdir() if one != listed])
    if len(entries) != 1 or not stat.S_ISDIR(entries[0][1].st_mode):
        raise ResticError("this snapshot is no backup of a volume: it does not hold exactly one directory")
    data = entries[0][0]
    if dig_holes:
        await _dig_holes(data)
    done = await processes.run(["sync", "--file-system", str(data)], limit=_TIMEOUT)
    if done.code:
        raise ResticError(f"the restored files could not be written: {done.output}")
    return data


async def _dig_holes(data: Path) -> None:
    """Turn zeros back into holes where the file system allows it. restic 0.14 restores holes as zeros."""
    files = await asyncio.to_thread(_large_files, data)
    for batch in batched(files, _BATCH_SIZE):
        await processes.run(["sh", "-c", _DIG, "sh", *(path for path, _ in batch)], limit=_TIMEOUT)
        for path, status in batch:
            await in_thread(os.utime, path, ns=(status.st_atime_ns, status.st_mtime_ns))


def _large_files(data: Path) -> list[tuple[str, os.stat_result]]:
    """List the large files, except those with capabilities, which any modification would clear."""
    found = []
    for folder, _, names in os.walk(data, onerror=raise_if_disk_error):
        for path in (os.path.join(folder, name) for name in names):
            status = os.lstat(path)
            is_large = stat.S_ISREG(status.st_mode) and status.st_size >= _MIN_SPARSE
            if is_large and "security.capability" not in os.listxattr(path):
                found.append((path, status))
    return found
