"""Runs one backup and stores its outcome. A volume's node does the work; the swarm's state is saved by this manager.

Only the leader has jobs, and one at a time for each repository. They end with its leadership.
"""

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import replace
from weakref import WeakValueDictionary

import structlog

from flota.base.restic.access import ResticError
from flota.base.restic.repository import Repository
from flota.manager.clock import Clock, timestamp
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.operations.backup_targets import find_target, repository_of
from flota.manager.store import Store, StoreError, Transaction, WatchClosed
from flota.manager.volumes.backups import statuses
from flota.manager.volumes.backups.series import Series, planned, running_task
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupSnapshot, BackupStatus, SaveVolumeRequest
from flota.v1.control_pb2 import CreateBackupMessage
from flota.v1.objects_pb2 import VolumeMove

NODE_SERVICE = "/flota.v1.NodeBackups/"
_HANDOVER = (VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED)
_log = structlog.get_logger("backups")


class BackupJobs:
    """`swarm_file` gives what `flota backup create` writes."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        nodes: NodeCalls,
        own_node_id: str,
        swarm_file: Callable[[], AsyncIterator[CreateBackupMessage]],
    ) -> None:
        self.store, self.clock, self.nodes, self.own_node_id = store, clock, nodes, own_node_id
        self._swarm_file = swarm_file
        self._turns: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        self._running: Counter[str] = Counter()

    def is_running(self, id: str) -> bool:
        """Whether a job of this series runs, or waits for its repository."""
        return self._running[id] > 0

    def turn(self, target: str, volume: str) -> asyncio.Lock:
        """The lock of a repository."""
        return self._turns.setdefault((target, volume), asyncio.Lock())

    async def back_up(self, series: Series, scheduled: bool) -> BackUpResponse:
        """Raises FlotaError, after storing it."""
        check = scheduled and statuses.needs_check(self.store.backup_statuses.get(series.id), self.clock.now())
        homes = () if series.per_node else self.store.volume_homes.by("name", series.volume)
        home_id = next((home.id for home in homes if home.node_id == series.node_id), "")
        self._running[series.id] += 1
        try:
            async with self.turn(series.plan.to, series.volume):
                series = await self._after_handover(series, home_id)
                made = await self._save(series, scheduled, check)
        except FlotaError as error:
            why = str(error)
            _log.warning("a backup failed", volume=series.volume, target=series.plan.to, reason=why)
            with suppress(StoreError, FlotaError):
                await self._note(series, lambda status, now: statuses.note_failure(status, why, now))
            raise
        finally:
            self._running -= Counter([series.id])
        node_id = series.node_id or self.own_node_id
        await self._note(series, lambda status, now: statuses.note_backup(status, made, node_id, check, now))
        return made

    async def _after_handover(self, series: Series, home_id: str) -> Series:
        """The series on its volume's present home, once a move that has stopped the tasks is over.

        A backup would keep the volume from that move while the tasks wait, and would lack the plan's commands.
        """
        while (home := self.store.volume_homes.get(home_id)) is not None and home.move.phase in _HANDOVER:
            with suppress(WatchClosed), self.store.watch("volume_home") as changes:
                await changes.next()
        return series if home is None else replace(series, node_id=home.node_id)

    async def _note(self, series: Series, change: Callable[[BackupStatus, float], None]) -> None:
        def write(tx: Transaction) -> None:
            stored, now = tx.backup_statuses.get(series.id), self.clock.now()
            # The plan may have changed during the job.
            status = statuses.current(stored, planned(tx).get(series.id, series), now)
            change(status, now)
            (tx.create if stored is None else tx.update)(status)

        await self.store.update(write)

    async def _save(self, series: Series, scheduled: bool, check: bool) -> BackUpResponse:
        repository = repository_of(self.store, find_target(self.store, series.plan.to), series.volume)
        assert self.store.cluster is not None
        cluster_id = self.store.cluster.id
        if not series.volume:
            try:
                return await self._save_swarm(series, repository, cluster_id, "swarm" if scheduled else "", check)
            except (ResticError, OSError) as error:
                raise FailedPrecondition(str(error)) from None
        task = running_task(series, self.store)
        request = SaveVolumeRequest(
            repository=repository,
            plan=series.plan,
            cluster_id=cluster_id,
            scheduled_by=series.service.spec.annotations.name if scheduled and series.service is not None else "",
            task_id=task.id if task is not None else "",
            check=check,
        )
        return await self.nodes.ask(series.node_id, f"{NODE_SERVICE}SaveVolume", request, BackUpResponse)

    async def _save_swarm(
        self, series: Series, access: BackupRepository, cluster_id: str, scheduled_by: str, check: bool
    ) -> BackUpResponse:
        repository, own = Repository(access), self.store.nodes.get(self.own_node_id)
        await repository.prepare()
        snapshot = BackupSnapshot(time=timestamp(self.clock.now()), cluster_id=cluster_id, origin=cluster_id)
        snapshot.node = own.description.hostname if own is not None else ""
        # Whole before restic starts: it would store a pipe that breaks as a complete file.
        with os.fdopen(os.memfd_create("swarm", os.MFD_CLOEXEC), "wb") as file:
            async for message in self._swarm_file():
                snapshot.size_bytes += file.write(message.data)
            file.seek(0)
            await repository.save(file.fileno(), snapshot, scheduled_by)
        return BackUpResponse(
            snapshot=snapshot, error=await repository.tend(series.plan, snapshot, scheduled_by, check)
        )
