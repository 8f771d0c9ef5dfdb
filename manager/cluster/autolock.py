"""Renews this manager's keys to match the cluster's autolock setting, and reports the unlock keys to the daemon.

The unlock key is stored in the cluster object, so every manager learns of a new key through Raft and renews the keys of
its own directory (SwarmKit's manager.updateKEK). A manager that is down keeps the old key until it has caught up. The
daemon receives a key before it is used, so it can restart this process with either key after a crash in between.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.base.timer_alignment import aligned
from flota.manager.raft.node import RaftNode
from flota.manager.store import Store, WatchClosed
from flota.v1.local_pb2 import ManagerReport, WatchConditionsRequest, WatchConditionsResponse, WatchManagerRequest
from flota.v1.local_pb2_grpc import ManagerHereServicer

_log = structlog.get_logger("autolock")
_RETRY = 1.0


class ManagerHere(ManagerHereServicer):
    """Serves this manager's status to the daemon. It may be added to a server before the Raft member exists."""

    def __init__(self) -> None:
        self._report: ManagerReport | None = None
        self._changed = asyncio.Event()

    def tell(self, report: ManagerReport) -> None:
        """Publish a new report to the watchers."""
        if report != self._report:
            self._report = report
            self._changed.set()
            self._changed = asyncio.Event()

    async def WatchManager(self, request: WatchManagerRequest, context: Any) -> AsyncIterator[ManagerReport]:
        """Stream the current report and every later change."""
        sent: ManagerReport | None = None
        while True:
            changed = self._changed
            if self._report is not None and self._report is not sent:
                sent = self._report
                yield sent
                continue
            await changed.wait()

    async def WatchConditions(
        self, request: WatchConditionsRequest, context: Any
    ) -> AsyncIterator[WatchConditionsResponse]:
        """Stream this process's conditions, and every later change."""
        sent: WatchConditionsResponse | None = None
        while True:
            if (current := WatchConditionsResponse(conditions=conditions.listed())) != sent:
                sent = current
                yield sent
            await asyncio.sleep(aligned(conditions.POLL_INTERVAL))


class Autolock:
    """Keeps this manager's keys up to date.

    There is one per manager process, and `run` lasts as long as the process.
    """

    def __init__(self, store: Store, raft: RaftNode, here: ManagerHere) -> None:
        self._store = store
        self._raft = raft
        self._here = here

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_keys())
            group.create_task(self._follow_problem())

    async def _follow_keys(self) -> None:
        while True:
            with self._store.watch("cluster") as changes:
                try:
                    while True:
                        await self._renew_until_right()
                        await changes.next()
                except WatchClosed:
                    continue

    async def _renew_until_right(self) -> None:
        while self._wanted() != self._current():
            wanted = self._wanted()
            self._tell(coming=wanted)
            try:
                await self._raft.renew_keys(wanted)
                _log.info("this manager's keys were renewed", locked=wanted is not None)
            except OSError as error:
                _log.error("this manager's keys cannot be renewed yet", reason=str(error))
                conditions.report(Code.COMPONENT_FAILING, "renewing the manager's keys", str(error), ttl=RETRY_TTL)
                await asyncio.sleep(_RETRY)
        self._tell()

    def _wanted(self) -> bytes | None:
        """Return the unlock key that the cluster requires, or None if autolock is off."""
        cluster = self._store.cluster
        if cluster is None:
            return self._current()
        return (cluster.unlock_key or None) if cluster.spec.encryption.auto_lock_managers else None

    def _current(self) -> bytes | None:
        keys = self._raft.keys
        return keys.kek if keys.locked else None

    def _tell(self, coming: bytes | None = None) -> None:
        keys = self._raft.keys
        known = [key for key in (self._current(), coming) if key is not None]
        self._here.tell(
            ManagerReport(
                unlock_keys=list(dict.fromkeys(known)),
                locked=keys.locked,
                identity_secrets=keys.identity_secrets,
                trouble=self._raft.exclusion or self._raft.disk_problem,
                removed=self._raft.removed.is_set(),
            )
        )

    async def _follow_problem(self) -> None:
        async for _ in self._raft.problems():
            self._tell()
