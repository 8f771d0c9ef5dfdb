"""The leader's loop that starts scheduled backups and keeps a BackupStatus for each series.

A status says what is due, so a new leader makes up for a backup that was missed or interrupted, once.
"""

import asyncio
from collections import Counter
from contextlib import suppress

from flota.base.background import TaskGroup
from flota.manager.clock import seconds
from flota.manager.store import StoreError, Transaction, WatchClosed
from flota.manager.volumes.backups import statuses
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.manager.volumes.backups.series import Series, planned
from flota.rpc.errors import FlotaError
from flota.v1.backups_pb2 import BackupStatus

# Seconds between rounds: at least, and at most. Tasks and nodes change too often to be watched.
_PAUSE, _PERIOD = 0.5, 5.0
_MAX_JOBS_PER_NODE = 2
_BATCH_SIZE = 100


class BackupLoop:
    """Runs while this manager leads."""

    name = "backups"

    def __init__(self, jobs: BackupJobs) -> None:
        self._jobs, self._store, self._clock = jobs, jobs.store, jobs.clock
        # The node of each series whose job runs.
        self._started: dict[str, str] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        async with TaskGroup() as group:
            while True:
                with (
                    suppress(WatchClosed, TimeoutError),
                    self._store.watch("backup_target", "backup_status") as changes,
                ):
                    wait = None
                    if len(self._store.backup_targets) or len(self._store.backup_statuses):
                        with suppress(StoreError, FlotaError):
                            await self._store.update(self._write_statuses)
                        wait = self._start_due(group)
                    async with asyncio.timeout(wait):
                        await changes.next()
                await asyncio.sleep(_PAUSE)

    def _write_statuses(self, tx: Transaction) -> None:
        now, wanted = self._clock.now(), planned(tx)
        for id in sorted(wanted.keys() | {status.id for status in tx.backup_statuses}):
            if len(tx.actions) >= _BATCH_SIZE:
                return
            stored = tx.backup_statuses.get(id)
            if id in wanted:
                status = statuses.current(stored, wanted[id], now)
            elif stored is not None and _still_matters(stored, tx):
                status = statuses.unplanned(stored)
            else:
                assert stored is not None
                tx.remove(stored)
                continue
            if status != stored:
                (tx.create if stored is None else tx.update)(status)

    def _start_due(self, group: TaskGroup) -> float:
        """Returns the seconds until the next round."""
        now, wanted = self._clock.now(), planned(self._store)
        busy, times = Counter(self._started.values()), [now + _PERIOD]
        for status in sorted(self._store.backup_statuses, key=lambda one: seconds(one.due_at)):
            series, at = wanted.get(status.id), statuses.next_attempt(status)
            if series is None or at is None or status.id in self._started or self._jobs.is_running(status.id):
                continue
            if at > now:
                times.append(at)
            elif busy[series.node_id] < _MAX_JOBS_PER_NODE:
                busy[series.node_id] += 1
                self._started[status.id] = series.node_id
                group.create_task(self._job(series), name=f"backup of {series.volume or 'the swarm'}")
        return min(times) - now

    async def _job(self, series: Series) -> None:
        try:
            # The status has the error; if it could not be written, the backup is still due.
            with suppress(StoreError, FlotaError):
                await self._jobs.back_up(series, scheduled=True)
        finally:
            del self._started[series.id]


def _still_matters(status: BackupStatus, tx: Transaction) -> bool:
    """Whether a status without a plan still has its target and its volume."""
    if tx.backup_targets.by_name(status.target) is None or not (status.HasField("last") or status.error):
        return False
    holders = tx.nodes.by("volume", status.volume)
    return not status.volume or any(status.only_node_id in ("", node.id) for node in holders)
