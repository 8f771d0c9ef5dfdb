"""The leader's loops that start backups and restore tests, and keep a BackupStatus for each series.

The status records the due times, so a new leader runs a missed or interrupted job once.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from weakref import WeakValueDictionary

from flota.base.fairness import FairLimiter
from flota.manager.clocks.clock import seconds
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, StoreError, Transaction
from flota.manager.volumes.backups import statuses
from flota.manager.volumes.backups.jobs import BackupJobs, Cause
from flota.manager.volumes.backups.restore_tests import RestoreTestFailed, RestoreTests
from flota.manager.volumes.backups.series import Series, on_request, planned
from flota.rpc.errors import FlotaError
from flota.v1.backups_pb2 import BackupStatus

# Seconds between checks of the plans. Tasks and nodes change too often to be watched.
_POLL_INTERVAL = 5.0
_MAX_JOBS_PER_NODE = 2
_BATCH_SIZE = 100
# The longest wait in seconds before the wall clock is read again, since it may be stepped.
_MAX_TEST_DELAY = 60.0
# The key that updates the statuses and enqueues the backups that are due.
_PLANNING = "planning"


class BackupLoop(KeyedController[str]):
    """The keys are the ids of backup series."""

    name = "backups"
    kinds = ("backup_target", "backup_status")
    batch_delay = 0.5
    retry_delays = 0.5, _POLL_INTERVAL

    def __init__(self, jobs: BackupJobs) -> None:
        super().__init__(jobs.store, jobs.clock)
        self._jobs = jobs
        self._series: Mapping[str, Series] = {}
        self._state_digest = ""
        # A node's limiter exists only while a job holds it or waits for it.
        self._limiters = WeakValueDictionary[str, FairLimiter]()

    def _all_keys(self) -> list[str]:
        return [_PLANNING]

    def _keys_of(self, event: Event) -> list[str]:
        return [_PLANNING]

    def _describe(self, key: str) -> str:
        series = self._series.get(key)
        return f"backup of {series.volume or 'the swarm'}" if series is not None else key

    async def _reconcile(self, key: str) -> float | None:
        if key == _PLANNING:
            return await self._plan()
        if (series := self._series.get(key)) is None or self._cause(key) is None:
            return None
        limiter = self._limiters.setdefault(series.node_id, FairLimiter(_MAX_JOBS_PER_NODE))
        async with limiter.slot(series.owner):
            # The plan may have changed, or the volume may have moved, during the wait for a slot.
            current = self._all_series().get(key)
            if current is not None and current.node_id == series.node_id and (cause := self._cause(key)):
                await self._jobs.back_up(current, cause)
        return None

    async def _plan(self) -> float | None:
        if not (len(self._store.backup_targets) or len(self._store.backup_statuses)):
            return None
        # Backups that are already due still start if the statuses cannot be written. The next poll writes them.
        with suppress(StoreError, FlotaError):
            await self._store.update(self._write_statuses)
        self._state_digest = await self._jobs.state_digest()
        self._series = self._all_series()
        now = self._clock.now()
        next_check = now + _POLL_INTERVAL
        for status in sorted(self._store.backup_statuses, key=lambda one: seconds(one.due_at)):
            at = min(self._attempts(status, now).values(), default=None)
            if at is not None and at > now:
                next_check = min(next_check, at)
            elif at is not None:
                self.enqueue(status.id)
        return next_check - now

    def _all_series(self) -> dict[str, Series]:
        """Return the planned series, plus the manual series that need a backup after an in-place restore."""
        found = planned(self._store)
        for status in self._store.backup_statuses:
            if status.unsaved_restore and status.id not in found:
                with suppress(FlotaError):
                    series = on_request(self._store, status.target, status.volume, status.only_node_id)
                    found[status.id] = replace(series, per_node=bool(status.only_node_id))
        return found

    def _attempts(self, status: BackupStatus, now: float) -> dict[Cause, float]:
        times = {
            Cause.SCHEDULE: statuses.next_attempt(status),
            Cause.CHANGE: statuses.next_attempt_after_change(status, self._state_digest, now),
        }
        # A scheduled backup that is already due also covers the change.
        if times[Cause.CHANGE] is not None and 0 < seconds(status.due_at) <= now:
            return {Cause.SCHEDULE: min(at for at in times.values() if at is not None)}
        return {cause: at for cause, at in times.items() if at is not None}

    def _cause(self, id: str) -> Cause | None:
        """Why a backup of the series must start now, or None."""
        status, now = self._store.backup_statuses.get(id), self._clock.now()
        if status is None or self._jobs.is_running(id):
            return None
        return next((cause for cause, at in self._attempts(status, now).items() if at <= now), None)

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


class RestoreTestLoop(KeyedController[str]):
    """The keys are the ids of backup series. Scheduled tests run one at a time, because each loads a node."""

    name = "restore tests"
    kinds = ("backup_status",)
    max_concurrency = 1

    def __init__(self, jobs: BackupJobs, tests: RestoreTests) -> None:
        super().__init__(jobs.store, jobs.clock)
        self._tests = tests

    def _all_keys(self) -> list[str]:
        return [status.id for status in self._store.backup_statuses]

    def _keys_of(self, event: Event) -> list[str]:
        return [event.object.id]

    def _owner_of(self, key: str) -> str:
        status = self._store.backup_statuses.get(key)
        # Skip the slow `planned` call for the many keys whose test is not due.
        if status is None or not 0 < seconds(status.restore_test.due_at) <= self._clock.now():
            return ""
        series = planned(self._store).get(key)
        return series.owner if series is not None else ""

    async def _reconcile(self, key: str) -> float | None:
        status = self._store.backup_statuses.get(key)
        # A test that is due before the first backup waits for it.
        if status is None or not status.restore_test.HasField("due_at") or not status.HasField("last"):
            return None
        if (delay := seconds(status.restore_test.due_at) - self._clock.now()) > 0:
            return min(delay, _MAX_TEST_DELAY)
        if (series := planned(self._store).get(key)) is not None:
            with suppress(RestoreTestFailed):
                await self._tests.of_backup(series, scheduled=True)
        return _POLL_INTERVAL


def _still_matters(status: BackupStatus, tx: Transaction) -> bool:
    """Whether a status that no longer has a plan still has its target and its volume, and so should be kept."""
    if tx.backup_targets.by_name(status.target) is None or not (
        status.HasField("last") or status.error or status.restore_test.error
    ):
        return False
    holders = tx.nodes.by("volume", status.volume)
    return not status.volume or any(status.only_node_id in ("", node.id) for node in holders)
