"""A cluster-wide lock with a lease, which allows one deploy of a stack at a time.

The lock is a small config in the cluster. Its holder updates a label every few seconds. A waiting deploy that sees no
update for LEASE_SECONDS assumes that the holder was killed or disconnected, and takes over the lock. Each process uses
only its own clock. A holder that loses the lock stops before its next change.
"""

import asyncio
import getpass
import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import grpc

from flota.client.errors import Conflict
from flota.client.session import Session
from flota.client.watch import Selector, View, watch_until
from flota.specs.stacks.stack_records import RECORD
from flota.stacks.records import BEAT, HOLDER, LEASE_SECONDS, TURN, record_name
from flota.stacks.translation.names import NAMESPACE
from flota.v1.control_pb2 import CreateConfigRequest, GetConfigRequest, RemoveConfigRequest, UpdateConfigRequest
from flota.v1.objects_pb2 import Config
from flota.v1.specs_pb2 import ConfigSpec

BEAT_SECONDS = 3.0


class LockLost(Conflict):
    """Another process has taken over the lock."""


def who() -> str:
    """The holder as user@host, for messages."""
    with suppress(OSError):
        return f"{getpass.getuser()}@{socket.gethostname()}"
    return f"uid {os.getuid()}@{socket.gethostname()}"


def _holder(lock: Config) -> str:
    return lock.spec.annotations.labels.get(HOLDER, "another user")


class DeployLock:
    """The lock for deploying a stack."""

    def __init__(self, session: Session, stack: str) -> None:
        self._session = session
        self._stack = stack
        self._name = record_name(stack, "deploying")
        self._labels = {
            NAMESPACE: stack,
            RECORD: TURN,
            HOLDER: f"{who()} (process {os.getpid()})",
        }
        self._mine: Config | None = None
        self._beats = 0
        # Another process has taken the lock from this one.
        self.lost = False

    async def take(self, say: Callable[[str], None]) -> None:
        """Wait until this process holds the lock."""
        has_reported = False
        while not await self._create():
            other = await self._poll()
            if other is None:
                continue
            if not has_reported:
                has_reported = True
                say(f"Waiting: {_holder(other)} is deploying stack {self._stack}")
            unreachable = await self._watch(other)
            if unreachable is not None and await self._update(unreachable):
                say(f"That deploy has not renewed its lock for {LEASE_SECONDS:g} seconds: taking the lock over")
                return

    async def _watch(self, other: Config) -> Config | None:
        """Watch a lock that another process holds.

        Returns None once the lock is released, or the lock's config once it has not been renewed for LEASE_SECONDS.
        """
        newest, lease = other, asyncio.timeout(LEASE_SECONDS)

        def is_released(view: View) -> bool:
            nonlocal newest
            current = view.configs.get(other.id)
            if current is not None and current.meta.version != newest.meta.version:
                newest = current
                lease.reschedule(asyncio.get_running_loop().time() + LEASE_SECONDS)
            return current is None

        try:
            async with lease:
                await watch_until(self._session, [Selector(kind="config", ids=[other.id])], is_released)
        except TimeoutError:
            return newest
        return None

    async def _create(self) -> bool:
        spec = ConfigSpec(data=b"turn")
        spec.annotations.name = self._name
        spec.annotations.labels.update(self._labels)
        try:
            self._mine = (await self._session.control.CreateConfig(CreateConfigRequest(spec=spec))).config
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.ALREADY_EXISTS:
                raise
            return False
        return True

    async def _poll(self) -> Config | None:
        try:
            return (await self._session.control.GetConfig(GetConfigRequest(config_id=self._name))).config
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            return None

    async def _update(self, config: Config) -> bool:
        """Write this process's labels to `config`; False when it was changed or removed."""
        self._beats += 1
        spec = ConfigSpec()
        spec.annotations.labels.update(self._labels | {BEAT: str(self._beats)})
        request = UpdateConfigRequest(config_id=config.id, version=config.meta.version, spec=spec)
        try:
            self._mine = (await self._session.control.UpdateConfig(request)).config
        except grpc.aio.AioRpcError as error:
            if error.code() not in (grpc.StatusCode.ABORTED, grpc.StatusCode.NOT_FOUND):
                raise
            return False
        return True

    async def keep(self) -> None:
        """Renew the lease until cancelled, or until another process has taken the lock."""
        loop = asyncio.get_running_loop()
        heard = loop.time()
        while True:
            await asyncio.sleep(BEAT_SECONDS)
            assert self._mine is not None
            try:
                if not await self._update(self._mine):
                    return
                heard = loop.time()
            except grpc.aio.AioRpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE or loop.time() - heard > LEASE_SECONDS:
                    return

    async def taken_by(self) -> str:
        """The current holder, for messages."""
        with suppress(grpc.aio.AioRpcError):
            other = await self._poll()
            if other is not None:
                return _holder(other)
        return "another user, whose deployment has finished already,"

    async def release(self) -> None:
        if self._mine is not None:
            with suppress(grpc.aio.AioRpcError):
                await self._session.control.RemoveConfig(RemoveConfigRequest(config_id=self._mine.id))


@asynccontextmanager
async def deploy_lock(session: Session, stack: str, say: Callable[[str], None]) -> AsyncIterator[DeployLock]:
    """Hold the deploy lock of `stack`. `say` prints messages while waiting for the lock.

    Raises LockLost if the lease was not renewed in time and another process took over the lock.
    """
    lock = DeployLock(session, stack)
    await lock.take(say)
    working = asyncio.current_task()
    assert working is not None
    keeping = asyncio.create_task(lock.keep())

    def stop(task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            lock.lost = True
            working.cancel()

    keeping.add_done_callback(stop)
    try:
        yield lock
    except asyncio.CancelledError:
        if not lock.lost:
            raise
        working.uncancel()
        raise LockLost(
            f"{await lock.taken_by()} took over stack {stack} with another deploy, as this one renewed no lock for "
            f"{LEASE_SECONDS:g} seconds: this one changes nothing more (flota stack diff shows what it has left undone)"
        ) from None
    finally:
        keeping.cancel()
        await asyncio.gather(keeping, return_exceptions=True)
        if not lock.lost:
            await lock.release()
