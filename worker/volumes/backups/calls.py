"""The NodeBackups service: runs restic on this node's volumes.

    STATE/backups/cache           restic's cache
    STATE/backups/mounts          where a restore mounts the storage of a volume with driver options
    STATE/volumes/.backup-TOKEN   a job's directory: a local snapshot and the pending `after` command, or a restore.
                                  Also a snapshot that is kept for the next backup (kept_snapshots.py)

A job holds a reference to its volume, named after the job's directory. If the worker is killed, the next worker finds
the directory and releases the reference.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any

import structlog
from google.protobuf.empty_pb2 import Empty

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.keys import change_keys
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.streams import list_files
from flota.integrations.restic.upkeep import Spared, tend
from flota.rpc.errors import AlreadyExists, FailedPrecondition
from flota.specs.volumes.backup_states import is_of_former, outlasts_retention, precedes_loss, set_history
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1 import backups_pb2_grpc, types_pb2
from flota.v1.backups_pb2 import (
    BackupFiles,
    BackupRepository,
    BackUpResponse,
    BackupSnapshot,
    ChangeKeysRequest,
    ChangeKeysResponse,
    ForgetSnapshotsRequest,
    ListBackupsResponse,
    RestoreSnapshotFilesResponse,
    RestoreSnapshotRequest,
    SaveVolumeRequest,
    SnapshotFilesRequest,
)
from flota.v1.objects_pb2 import VolumeRestore
from flota.v1.types_pb2 import Mount
from flota.worker.files import private_directories
from flota.worker.kept_files import list_files as lists
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.filesystem import mounts, network_shares
from flota.worker.runtime.runtime import Runtime
from flota.worker.volumes import disk_errors, driver_mounts, histories, origins
from flota.worker.volumes.backups import disk_reserve, external, restored, single_files, swap
from flota.worker.volumes.backups.commands import commands_around, run_owed_command
from flota.worker.volumes.backups.kept_snapshots import KeptSnapshots
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.idle_snapshots import PREFIX
from flota.worker.volumes.space import NoSpace
from flota.worker.volumes.store import Volume, VolumeNotFound, check_name
from flota.worker.volumes.transfer.tree import UnreadableFile, list_of

# Copies volumes into new directories under one freeze, which lasts at most the given number of seconds.
type TakeState = Callable[[Mapping[str, Path], float], Awaitable[None]]
_log = structlog.get_logger("backups")
_DEFAULT_PAUSE = 5.0
_SHARES = ("nfs", "nfs4", "cifs", "smb3")


@dataclass
class _Job:
    """The backup of one volume, whose files are in `data`."""

    request: SaveVolumeRequest
    repository: Repository
    held: Volume
    work: Path
    data: Path
    made: BackUpResponse
    # Where the local snapshot is, if it outlasts the job.
    kept_place: Path | None = None

    @property
    def volume(self) -> str:
        return self.request.repository.volume

    @property
    def source(self) -> Path:
        """The directory that restic reads."""
        return self.data if self.request.plan.live else (self.kept_place or self.work) / self.data.name

    @property
    def pause(self) -> float:
        plan = self.request.plan
        return plan.pause.ToNanoseconds() / 1e9 if plan.HasField("pause") else _DEFAULT_PAUSE


class BackupServicer(backups_pb2_grpc.NodeBackupsServicer):
    """The NodeBackups servicer, one per worker. All calls raise FailedPrecondition with the reason."""

    def __init__(
        self, state: Path, hostname: str, runtime: Runtime, take_state: TakeState, copies: Copies | None = None
    ) -> None:
        self._directory, self._cache = state / "volumes", state / "backups" / "cache"
        self._hostname, self._runtime, self._take_state = hostname, runtime, take_state
        self._volumes, self._copies = runtime.volumes, copies or Copies(runtime.volumes)
        self._mounts = state / "backups" / "mounts"
        self._left = path_checks.matching(self._directory, f"{PREFIX}*")
        self._owes_no_command = asyncio.Event()
        self.kept_snapshots = KeptSnapshots(self._volumes, self._new_place)

    async def clean_up(self) -> None:
        """Run the pending `after` commands of an earlier worker's jobs, and remove the jobs' directories."""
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
        """Back up the volume and the request's other volumes under one freeze, then apply the retention policy."""
        # A pending `after` command could remove the dump that this job's `before` command writes.
        await self._owes_no_command.wait()
        names = [asked.repository.volume for asked in (request, *request.others)]
        with self._explained(), disk_errors.noted(self._volumes, names):
            async with AsyncExitStack() as stack:
                jobs = [await self._begin(one, stack) for one in (request, *request.others)]
                _mark_as_set(jobs)
                async with self._commands_around(jobs):
                    await self._read(jobs, stack)
                for job in jobs:
                    if not job.request.plan.live:
                        await self._save(job)
            for job in jobs:
                asked = job.request
                failure = await asyncio.to_thread(self._volumes.write_errors.failure_of, job.held)
                new = job.made.snapshot
                spared = Spared(
                    protected=asked.protected_ids,
                    precedes_loss=partial(precedes_loss, new=new, size_baseline=asked.size_baseline, failure=failure),
                    has_diverged=partial(outlasts_retention, newest=new),
                    is_of_former=is_of_former,
                )
                await tend(job.repository, asked, job.made, spared)
        for job in jobs[1:]:
            jobs[0].made.others[job.volume].CopyFrom(job.made)
        return jobs[0].made

    async def _begin(self, request: SaveVolumeRequest, stack: AsyncExitStack) -> _Job:
        """Hold the volume until `stack` is closed, and open its repository."""
        name, work = request.repository.volume, await stack.enter_async_context(self._workspace())
        if (volume := await self._volumes.hold_existing(work.name, name)) is None:
            raise VolumeNotFound.of("volume", name, f"no such volume on {self._hostname}: {name}")
        # `use` also mounts the storage of a volume with driver options.
        data = await self._volumes.use(work.name, Mount(source=name, volume_nocopy=True), work)
        repository = await self._open(request.repository)
        snapshot = BackupSnapshot(cluster_id=request.cluster_id, node=self._hostname, origin=_origin(volume))
        snapshot.former_origins.extend(await network_shares.call(data, partial(origins.recorded, data.parent, volume)))
        if request.HasField("users"):
            snapshot.users.CopyFrom(request.users)
        snapshot.labels.update(volume.labels)
        snapshot.options.update(_options(volume))
        repository_id = await prepare(repository, request.expected.ids, request.lost_hosts)
        made = BackUpResponse(snapshot=snapshot, repository_id=repository_id)
        return _Job(request, repository, volume, work, data, made)

    @asynccontextmanager
    async def _commands_around(self, jobs: list[_Job]) -> AsyncIterator[None]:
        """Run the plans' `before` and `after` commands around the block. Commands that plans share run only once."""
        distinct = {(job.request.task_id, job.request.plan.before, job.request.plan.after): job for job in jobs}
        async with AsyncExitStack() as stack:
            for job in distinct.values():
                commands = commands_around(self._runtime, job.request.task_id, job.request.plan, job.made, job.work)
                await stack.enter_async_context(commands)
            yield

    async def _read(self, jobs: list[_Job], stack: AsyncExitStack) -> None:
        """Take a local snapshot of all volumes. A live backup uses no snapshot, and is saved directly here."""
        for job in jobs:
            sizes = await network_shares.call(("size", job.volume), partial(restored.measure, job.data))
            job.made.snapshot.size_bytes, job.made.snapshot.hole_bytes, on_disk = sizes
            if not job.request.plan.live:
                # A backup with a check relies on no earlier one, because the repository may be damaged.
                kept = self.kept_snapshots.place(job.volume, job.made.snapshot.origin, on_disk, job.request.check)
                job.kept_place = await stack.enter_async_context(kept)
        if frozen := [job for job in jobs if not job.request.plan.live]:
            await self._take_state({job.volume: job.source for job in frozen}, max(job.pause for job in frozen))
        now = datetime.now(UTC)
        for job in jobs:
            # `check_storage` advances the volume's generation, which distinguishes its data from any duplicate made
            # before this backup.
            await self._volumes.check_storage(Mount(source=job.volume))
            made = job.made
            if (volume := await asyncio.to_thread(self._volumes.get, job.volume)) is not None:
                lineage = await asyncio.to_thread(self._volumes.identities.lineage, volume)
                made.snapshot.epoch, made.snapshot.generation = lineage.epoch, lineage.generation
                if not volume.options:
                    await self._advance_history(job)
            made.snapshot.time.FromDatetime(now)
            if job.request.plan.live:
                made.warning = await self._save(job)

    async def _advance_history(self, job: _Job) -> None:
        async with self._volumes.lock(job.volume):
            history = await network_shares.call(job.data, partial(self._volumes.branches.advance, job.data))
        set_history(job.made.snapshot, history)

    async def _save(self, job: _Job) -> str:
        """Write the backup to its repository, and return a warning or ""."""
        request, listed = job.request, list_of(job.source)
        beside = [listed.name] if await asyncio.to_thread(path_checks.exists, listed) else []
        async with disk_reserve.kept_free(job.repository, request.repository.url, self._directory):
            return await job.repository.save(
                job.source, job.made.snapshot, request.scheduled_by, request.plan.live, beside=beside
            )

    async def _open(self, access: BackupRepository) -> Repository:
        return Repository(access, await asyncio.to_thread(disk_reserve.usable_cache, self._cache))

    async def ListSnapshots(self, request: BackupRepository, context: Any) -> ListBackupsResponse:
        """List a repository's snapshots; empty if the target has no such repository."""
        with self._explained():
            repository = await self._open(request)
            return await repository.listing()

    async def ForgetSnapshots(self, request: ForgetSnapshotsRequest, context: Any) -> Empty:
        """Delete snapshots, together with the data that only they use."""
        with self._explained():
            repository = await self._open(request.repository)
            await repository.forget(request.ids)
        return Empty()

    async def ChangeKeys(self, request: ChangeKeysRequest, context: Any) -> ChangeKeysResponse:
        """Run one step of a target's password change."""
        with self._explained():
            return await change_keys(request)

    async def RestoreSnapshot(self, request: RestoreSnapshotRequest, context: Any) -> Empty:
        """Restore into a new volume, which appears only when all its data is on disk. Also raises AlreadyExists."""
        name, snapshot = request.name, request.snapshot
        download = partial(restored.download, await self._open(request.repository), snapshot)
        with self._explained(), disk_errors.noted(self._volumes, ()):
            check_name(name)
            await asyncio.to_thread(self._check_free, name)
            async with self._workspace() as work:
                if snapshot.options:
                    await external.fill(name, snapshot.options, self._mounts / work.name, download)
                    await in_thread((data := work / "_data").mkdir)
                else:
                    data = await download(work)
                await to_the_end(self._install(name, data, snapshot, name == request.repository.volume))
        return Empty()

    async def ListSnapshotFiles(self, request: SnapshotFilesRequest, context: Any) -> AsyncIterator[BackupFiles]:
        """See `list_files`."""
        with self._explained():
            repository = await self._open(request.repository)
            async with aclosing(list_files(repository, request.snapshot.id, request.paths)) as parts:
                async for part in parts:
                    yield part

    async def RestoreSnapshotFiles(self, request: SnapshotFilesRequest, context: Any) -> RestoreSnapshotFilesResponse:
        """Restore some files into a new volume, or into their own. Also raises AlreadyExists."""
        name, own = request.name, request.repository.volume
        with self._explained(), disk_errors.noted(self._volumes, [own] if request.in_place else ()):
            check_name(name)
            await asyncio.to_thread(self._check_free, name)
            async with self._workspace() as work:
                volume = await self._hold_for_files(own, work) if request.in_place else None
                repository = await self._open(request.repository)
                files = await restored.download(repository, request.snapshot, work, request.paths)
                if volume is None:
                    await to_the_end(self._install(name, files, request.snapshot, has_own_name=False))
                else:
                    await to_the_end(self._put_back(files, volume, name, work))
            return RestoreSnapshotFilesResponse(created=await asyncio.to_thread(self._volumes.get, name) is not None)

    async def _hold_for_files(self, name: str, work: Path) -> Volume:
        if (volume := await self._volumes.hold_existing(work.name, name)) is None or volume.copy_of:
            raise VolumeNotFound.of("volume", name, f"no such volume on {self._hostname}: {name}")
        if obstacle := await asyncio.to_thread(self._copies.obstacle, volume):
            raise FailedPrecondition(f"{obstacle}: restore the files into a new volume")
        return volume

    async def _put_back(self, files: Path, volume: Volume, kept_name: str, work: Path) -> None:
        @cache
        def kept() -> Path:
            labels = {key: value for key, value in volume.labels.items() if key != ANONYMOUS}
            self._volumes.create_files(Volume(kept_name, datetime.now(UTC).isoformat(), labels))
            return self._volumes.mountpoint(kept_name)

        # `use` records the write, so that the volume's copies count as older.
        data = await self._volumes.use(work.name, Mount(source=volume.name, volume_nocopy=True), work)
        try:
            await asyncio.to_thread(single_files.put_back, files, data, kept)
        finally:
            self._volumes.changed()

    async def RequireFiles(self, request: types_pb2.Volume, context: Any) -> Empty:
        """Check the storage of a volume with driver options. Neither creates the volume nor marks its storage."""
        with self._explained():
            async with self._workspace() as work:
                await external.require_files(request.name, request.options, self._mounts / work.name)
        return Empty()

    async def SwapVolumes(self, request: VolumeRestore, context: Any) -> Empty:
        """See `swap.swap`."""
        await to_the_end(swap.swap(self._copies, request.swaps))
        return Empty()

    def _check_free(self, name: str) -> None:
        if self._volumes.get(name) is not None:
            raise AlreadyExists(f"volume {name} exists on {self._hostname}, and a restore replaces nothing")

    async def _install(self, name: str, data: Path, snapshot: BackupSnapshot, has_own_name: bool) -> None:
        volumes, place = self._volumes, self._volumes.mountpoint(name)
        # Drop the anonymous label, or `volume prune` would remove the restored volume even without --all.
        labels = {key: value for key, value in snapshot.labels.items() if key != ANONYMOUS}
        volume = Volume(name, datetime.now(UTC).isoformat(), labels, dict(snapshot.options))
        async with volumes.lock(name):
            await asyncio.to_thread(self._check_free, name)
            await in_thread(place.parent.mkdir, exist_ok=True)
            await asyncio.to_thread(lists.copy, data, place)
            await asyncio.to_thread(data.rename, place)
            if volumes.has_lists_outside:
                await asyncio.to_thread(lists.convert, place)
            await asyncio.to_thread(histories.write, place, snapshot.history)
            if has_own_name:
                former = [snapshot.origin, *snapshot.former_origins]
                await asyncio.to_thread(origins.record, place.parent, volume, former)
            try:
                await asyncio.to_thread(volumes.write, volume)
            except OSError:
                # Data without a record would take up space unseen, and block the next restore under this name.
                await in_thread((place.parent / "volume.json").unlink, missing_ok=True)
                await asyncio.to_thread(place.rename, data)
                raise
        volumes.changed()

    def _new_place(self) -> Path:
        return self._directory / f"{PREFIX}{secrets.token_hex(8)}"

    @asynccontextmanager
    async def _workspace(self) -> AsyncIterator[Path]:
        work = self._new_place()
        await in_thread(private_directories.directory, self._directory)
        try:
            await in_thread(work.mkdir, 0o700)
            yield work
        finally:
            await to_the_end(self._discard(work))

    async def _discard(self, work: Path) -> None:
        await self._volumes.release(work.name)
        await external.unmount(self._mounts / work.name)
        await asyncio.to_thread(mounts.delete, work)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (ResticError, ContainerError, NoSpace, UnreadableFile, OSError) as error:
            raise FailedPrecondition(f"on {self._hostname}: {error}") from None


def _mark_as_set(jobs: list[_Job]) -> None:
    set_id = secrets.token_hex(8) if len(jobs) > 1 else ""
    for job in jobs:
        job.made.snapshot.set_id = set_id
        job.made.snapshot.other_volumes.extend(other.volume for other in jobs if other is not job)


def _options(volume: Volume) -> dict[str, str]:
    """Return the driver options for a restore, without credentials, because they appear on restic's command line."""
    options = dict(volume.options)
    if "o" in options:
        options["o"] = driver_mounts.without_credentials(options["o"])
    # A tmpfs would lose the restored files as soon as it is unmounted.
    return {} if options.get("type") == "tmpfs" else options


def _origin(volume: Volume) -> str:
    """Return the identity of the volume's data. A network share has the same data on every node."""
    return "share" if volume.options.get("type") in _SHARES else volume.created
