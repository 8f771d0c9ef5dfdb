"""The leases of this node's tasks: such a task starts only with one, and is killed when it runs out.

A lease lasts from the moment its request was sent, however late the answer comes. This module renews leases; the
container's watchdog does the killing (runtime/watchdog_program.py). The managers' side is manager/volumes/leases/.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

import grpc.aio
import structlog

from flota.rpc.auth.identity import Identity
from flota.rpc.calls import reply
from flota.rpc.channels import node_channel
from flota.rpc.errors import FlotaError, Unavailable
from flota.v1.volume_copies_pb2 import RenewLeasesRequest
from flota.v1.volume_copies_pb2_grpc import WriterLeasesStub
from flota.worker.runtime.container import ContainerError

_log = structlog.get_logger("leases")
# Renewals in the time of one lease; and seconds between them at most, and after a failure or refusal.
_RENEWALS, _MAX_PERIOD, _RETRY = 10, 5.0, 0.25

# Asks the leader about these tasks, waiting so many seconds at most; gives those that were granted.
Ask = Callable[[list[str], float], Awaitable[Iterable[str]]]


class Watchdogs(Protocol):
    """worker/runtime/watchdogs.py."""

    def now(self) -> float: ...
    async def lease(self, container_id: str, until: float) -> None: ...
    def leased_until(self, container_id: str) -> float: ...


@dataclass
class _Lease:
    seconds: float
    granted: asyncio.Event = field(default_factory=asyncio.Event)
    # Why the container has no watchdog.
    fault: str = ""


class Leases:
    """`run` it while the node is in a cluster."""

    def __init__(self, watchdogs: Callable[[], Watchdogs]) -> None:
        self._watchdogs = watchdogs
        self._leases: dict[str, _Lease] = {}
        self._news = asyncio.Event()

    def hold(self, task_id: str, seconds: float) -> None:
        """Renew the task's lease from now on, until `release`."""
        self._leases[task_id] = _Lease(seconds)
        self._news.set()

    async def acquire(self, task_id: str, seconds: float) -> None:
        """`hold` it, and wait until it is granted and its created container has a watchdog. Raises ContainerError."""
        self.hold(task_id, seconds)
        lease = self._leases[task_id]
        await lease.granted.wait()
        if lease.fault:
            raise ContainerError(lease.fault)

    def release(self, task_id: str) -> None:
        """The task has ended."""
        self._leases.pop(task_id, None)

    def has_run_out(self, task_id: str) -> bool:
        """Whether its container was killed for that reason, if it has ended."""
        return self._watchdogs().leased_until(task_id) <= self._watchdogs().now()

    async def run(self, ask: Ask) -> None:
        """Runs until cancelled."""
        while True:
            self._news.clear()
            pause = await self._renew(ask) if self._leases else None
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._news.wait()

    async def _renew(self, ask: Ask) -> float:
        """Returns the seconds until the next request."""
        asked, watchdogs = dict(self._leases), self._watchdogs()
        shortest = min(lease.seconds for lease in asked.values())
        asked_at = watchdogs.now()
        try:
            # A manager that is gone refuses nothing: there has to be time to try the others.
            granted = set(await ask(list(asked), min(shortest / 5, _MAX_PERIOD)))
        except FlotaError as error:
            _log.debug("renewing leases failed", reason=str(error))
            return _RETRY
        for task_id, lease in asked.items():
            if task_id in granted and self._leases.get(task_id) is lease:
                await self._extend(task_id, lease, asked_at)
        is_awaited = any(not lease.granted.is_set() for lease in self._leases.values())
        return _RETRY if is_awaited else min(shortest / _RENEWALS, _MAX_PERIOD)

    async def _extend(self, task_id: str, lease: _Lease, asked_at: float) -> None:
        watchdogs, until = self._watchdogs(), asked_at + lease.seconds
        if until <= watchdogs.now():
            return
        try:
            await watchdogs.lease(task_id, until)
        except ContainerError as error:
            lease.fault = str(error)
            _log.warning("cannot extend a task's lease", task=task_id, reason=str(error))
        lease.granted.set()


class LeaseLink:
    """Asks the managers over a connection of its own: leases must not wait for a session."""

    def __init__(self, identity: Identity, managers: Callable[[], list[str]]) -> None:
        self._identity = identity
        self._managers = managers
        self._turn = 0
        self._channel: grpc.aio.Channel | None = None

    async def run(self, leases: Leases) -> None:
        """Renew them until cancelled."""
        try:
            await leases.run(self._ask)
        finally:
            await self._disconnect()

    async def _ask(self, task_ids: list[str], limit: float) -> Iterable[str]:
        if self._channel is None:
            if not (managers := self._managers()):
                raise Unavailable("no manager is known")
            self._turn += 1
            self._channel = node_channel(self._identity, managers[self._turn % len(managers)])
        request = RenewLeasesRequest(task_ids=task_ids)
        try:
            return (await reply(WriterLeasesStub(self._channel).RenewLeases(request, timeout=limit))).task_ids
        except FlotaError:
            await self._disconnect()
            raise

    async def _disconnect(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()
