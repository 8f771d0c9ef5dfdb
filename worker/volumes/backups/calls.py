"""The NodeBackups service: runs restic on this node's volumes.

    STATE/backups/cache           restic's
    STATE/volumes/.backup-TOKEN   a job's directory: the volume's consistent state and the owed `after`, or a restore

A job holds its volume under that directory's name, so the next worker can release what a killed one has left.
"""

import asyncio
import secrets
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import structlog
from google.protobuf.empty_pb2 import Empty

from flota.base.background import to_the_end
from flota.base.restic.access import ResticError
from flota.base.restic.repository import Repository
from flota.rpc.errors import AlreadyExists, FailedPrecondition
from flota.specs.syntax.units import format_size
from flota.v1 import backups_pb2_grpc
from flota.v1.backups_pb2 import (
    BackupRepository,
    BackUpResponse,
    ForgetSnapshotsRequest,
    ListBackupsResponse,
    RestoreSnapshotRequest,
    SaveVolumeRequest,
)
from flota.v1.types_pb2 import Mount
from flota.worker import private_directories
from flota.worker.images.unpack import total_size
from flota.worker.runtime import mounts, shares
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.runtime import Runtime
from flota.worker.volumes.backups import restored
from flota.worker.volumes.backups.commands import commands_around, run_owed_command
from flota.worker.volumes.store import Volume, VolumeNotFound, check_name

# Copies a volume into a new directory, as it was at one instant; its writers are frozen for at most so many seconds.
TakeState = Callable[[str, Path, float], Awaitable[None]]
_log = structlog.get_logger("backups")
_PREFIX = ".backup-"
_DEFAULT_PAUSE = 5.0
_SHARES = ("nfs", "nfs4", "cifs", "smb3")
# Bytes that a restore leaves free on the volumes' disk.
_RESERVE = 256 << 20


class BackupServicer(backups_pb2_grpc.NodeBackupsServicer):
    """One per worker. All calls raise FailedPrecondition with the reason."""

    def __init__(self, state: Path, hostname: str, runtime: Runtime, take_state: TakeState) -> None:
        self._directory, self._cache = state / "volumes", state / "backups" / "cache"
        self._hostname, self._runtime, self._take_state = hostname, runtime, take_state
        self._volumes = runtime.volumes
        self._left = list(self._directory.glob(f"{_PREFIX}*"))
        self._owes_no_command = asyncio.Event()

    async def clean_up(self) -> None:
        """Run the `after` commands that the jobs of an earlier worker still owed, and remove what they have left."""
        failures = await asyncio.gather(*(run_owed_command(self._runtime, work) for work in self._left))
        for failure in filter(None, failures):
            _log.warning("the command after an interrupted backup failed", reason=failure)
        self._owes_no_command.set()
        for work in self._left:
            try:
                await self._discard(work)
            except OSError as error:
                _log.warning("an unfinished backup cannot be removed", directory=str(work), reason=str(error))

    async def SaveVolume(self, request: SaveVolumeRequest, context: Any) -> BackUpResponse:
        """Also applies the retention."""
        name, plan = request.repository.volume, request.plan
        repository, made = Repository(request.repository, self._cache), BackUpResponse()
        # An owed `after` could remove the dump that this job's `before` writes.
        await self._owes_no_command.wait()
        with self._explained():
            async with self._workspace() as work:
                if (volume := await self._volumes.hold_existing(work.name, name)) is None:
                    raise VolumeNotFound(f"no such volume on {self._hostname}: {name}")
                # Mounts a volume with driver options.
                data = await self._volumes.use(work.name, Mount(source=name, volume_nocopy=True), work)
                await repository.prepare()
                snapshot = made.snapshot
                snapshot.cluster_id, snapshot.node, snapshot.origin = (
                    request.cluster_id,
                    self._hostname,
                    _origin(volume),
                )
                async with commands_around(self._runtime, request.task_id, plan, made, work):
                    snapshot.size_bytes = await shares.call(("size", name), lambda: total_size(data))
                    snapshot.time.GetCurrentTime()
                    if plan.live:
                        made.warning = await repository.save(data, snapshot, request.scheduled_by, live=True)
                    else:
                        pause = plan.pause.ToNanoseconds() / 1e9 if plan.HasField("pause") else _DEFAULT_PAUSE
                        await self._take_state(name, work / data.name, pause)
                        snapshot.time.GetCurrentTime()
                if not plan.live:
                    await repository.save(work / data.name, snapshot, request.scheduled_by)
            problem = await repository.tend(plan, snapshot, request.scheduled_by, request.check)
        made.error = made.error or problem
        return made

    async def ListSnapshots(self, request: BackupRepository, context: Any) -> ListBackupsResponse:
        """Empty if the target has no such repository."""
        with self._explained():
            return ListBackupsResponse(snapshots=await Repository(request, self._cache).snapshots())

    async def ForgetSnapshots(self, request: ForgetSnapshotsRequest, context: Any) -> Empty:
        """With the data that only they need."""
        with self._explained():
            await Repository(request.repository, self._cache).forget(request.ids)
        return Empty()

    async def RestoreSnapshot(self, request: RestoreSnapshotRequest, context: Any) -> Empty:
        """The volume appears when it is whole and on the disk. Also raises AlreadyExists."""
        repository = Repository(request.repository, self._cache)
        with self._explained():
            check_name(request.name)
            async with self._workspace() as work:
                free, needed = shutil.disk_usage(work).free - _RESERVE, request.snapshot.size_bytes
                if needed > free:
                    raise ResticError(f"the backup has {format_size(needed)}, and {format_size(max(free, 0))} are free")
                sparse = await repository.restores_holes()
                await repository.restore(request.snapshot.id, work, sparse)
                data = await restored.finish(work, dig_holes=not sparse)
                await to_the_end(self._install(request.name, data))
        return Empty()

    async def _install(self, name: str, data: Path) -> None:
        volumes, place = self._volumes, self._volumes.mountpoint(name)
        async with volumes.lock(name):
            if volumes.get(name) is not None:
                raise AlreadyExists(f"volume {name} exists on {self._hostname}, and a restore replaces nothing")
            place.parent.mkdir(exist_ok=True)
            await asyncio.to_thread(data.rename, place)
            await asyncio.to_thread(volumes.write, Volume(name, datetime.now(UTC).isoformat()))
        volumes.changed()

    @asynccontextmanager
    async def _workspace(self) -> AsyncIterator[Path]:
        work = self._directory / f"{_PREFIX}{secrets.token_hex(8)}"
        private_directories.directory(self._directory)
        work.mkdir(0o700)
        try:
            yield work
        finally:
            await to_the_end(self._discard(work))

    async def _discard(self, work: Path) -> None:
        await self._volumes.release(work.name)
        await asyncio.to_thread(mounts.delete, work)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (ResticError, ContainerError, OSError) as error:
            raise FailedPrecondition(f"on {self._hostname}: {error}") from None


def _origin(volume: Volume) -> str:
    """Each node has its own record of a share, but the data is the same."""
    return "share" if volume.options.get("type") in _SHARES else volume.created
