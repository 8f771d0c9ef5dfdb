"""Grants leases to nodes while this manager leads, and ends the tasks whose leases have run out (rules.py)."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import structlog

from flota.base import deadlines
from flota.manager.clocks.clock import Clock
from flota.manager.store import Store, StoreError, Transaction, WatchClosed
from flota.manager.store.schema import ANY_LEASE
from flota.manager.volumes.leases import rules
from flota.manager.volumes.leases.extensions import LeaseExtensions
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FlotaError, Unavailable
from flota.specs.messages.status_phrases import LEASE_LOSS_ERROR
from flota.specs.volumes.copies import lease_of
from flota.v1.objects_pb2 import Task
from flota.v1.raft_pb2 import ConfState
from flota.v1.volume_copies_pb2 import RenewLeasesRequest, RenewLeasesResponse
from flota.v1.volume_copies_pb2_grpc import WriterLeasesServicer

_log = structlog.get_logger("leases")
# Seconds between checks of the leases.
_POLL_INTERVAL = 0.5


class WriterLeases(WriterLeasesServicer):
    """The leader's lease expiry loop, and the gRPC service that renews leases.

    `led_term` returns the Raft term in which this manager leads, or None.
    """

    name = "leases"

    def __init__(
        self, store: Store, clock: Clock, led_term: Callable[[], int | None], extensions: LeaseExtensions
    ) -> None:
        self._store = store
        self._clock = clock
        self._led_term = led_term
        self._extensions = extensions
        self._term: int | None = None
        self._membership: ConfState | None = None
        self._grants: rules.Grants | None = None
        self._withdrawn: set[str] = set()
        self._withdrawn_in_term: int | None = None

    async def RenewLeases(self, request: RenewLeasesRequest, context: Any) -> RenewLeasesResponse:
        """Raises Unavailable."""
        return RenewLeasesResponse(task_ids=await self.renew(current_caller().node_id, request.task_ids))

    async def renew(self, node_id: str, task_ids: Iterable[str]) -> list[str]:
        """Renew the leases of the node's tasks, and return the ids of those renewed. Raises Unavailable, StoreError."""
        asked = dict.fromkeys(task_ids)
        # A quorum confirms that this manager still leads, so no later leader has started to time the leases.
        await self._store.catch_up()
        await self._acquire(self._own(node_id, asked))
        grants, now = self._current(), asyncio.get_running_loop().time()
        return [task.id for task in self._own(node_id, asked) if grants.grant(task, self._store, now)]

    async def _acquire(self, tasks: list[Task]) -> None:
        if new := [task for task in tasks if not task.holds_lease and rules.is_free_for(task, self._store)]:
            # The node's other leases must not wait for a disk. The write goes on, and the node asks again.
            with suppress(TimeoutError):
                async with asyncio.timeout(deadlines.FIRST_LEASE_TIMEOUT):
                    await self._store.batch(partial(rules.acquire, task_id=task.id) for task in new)

    def _own(self, node_id: str, task_ids: Iterable[str]) -> list[Task]:
        return [task for task in map(self._store.tasks.get, task_ids) if task is not None and task.node_id == node_id]

    def _current(self) -> rules.Grants:
        """Return this term's grants. Raises Unavailable if another manager may have led since the loop began."""
        if self._grants is None or self._term is None or self._term != self._led_term():
            raise Unavailable("this manager grants no leases (yet): try again")
        return self._grants

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            while True:
                if self._grants is None or not self._is_unchanged():
                    self._term = self._led_term()
                    if self._term not in (None, self._withdrawn_in_term):
                        # The writes of earlier terms are decided, and another leader may have granted the leases since.
                        self._withdrawn, self._withdrawn_in_term = set(), self._term
                    self._membership = self._extensions.membership()
                    self._grants = rules.Grants(self._withdrawn)
                await self._end_expired(self._grants)
                await asyncio.sleep(_POLL_INTERVAL)
                await self._until_any()
        finally:
            self._grants = None

    def _is_unchanged(self) -> bool:
        """Whether the term and the managers are still those with which the timers began."""
        return self._term == self._led_term() and self._membership == self._extensions.membership()

    async def _end_expired(self, grants: rules.Grants) -> None:
        now = asyncio.get_running_loop().time()
        for task in grants.overdue(self._store.tasks.by("lease", ANY_LEASE), self._store, now):
            has_expired = await self._extensions.none_since(task.node_id, now - rules.expiry_time(task))
            if has_expired and self._is_unchanged() and grants.withdraw(task, now):
                await self._end(task)

    async def _until_any(self) -> None:
        while not self._store.tasks.count("lease", ANY_LEASE):
            with suppress(WatchClosed), self._store.watch("task") as changes:
                await changes.next()

    async def _end(self, task: Task) -> None:
        why = f"{LEASE_LOSS_ERROR} of {lease_of(task.spec.container.mounts):g} s"

        def change(tx: Transaction) -> None:
            self._current()
            rules.end(tx, task.id, why, self._clock.now())

        try:
            await self._store.update(change)
            _log.warning("a task's lease has run out", task=task.id, node=task.node_id)
        except (FlotaError, StoreError) as error:
            _log.info("cannot commit the end of a lease", task=task.id, reason=str(error))
