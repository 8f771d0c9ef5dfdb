"""User requests for a standalone container: start, stop, restart, kill, update and remove.

Requests are serialized, and each returns when it has taken effect. supervision.py manages the runs themselves.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from google.protobuf.duration_pb2 import Duration

from flota.base.background import cancel
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.v1.containers_pb2 import PlainContainer, UpdateContainerRequest
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import RestartPolicy
from flota.worker.runtime.container import ContainerState, Phase
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.records import Records
from flota.worker.standalone.supervision import OnEvent, Remove, SupervisedContainer
from flota.worker.tasks.dependencies import TaskDependencies

# Seconds that a kill waits for the container to exit, as in Docker.
KILL_LIMIT = 10.0


class StandaloneContainer(SupervisedContainer):
    """Handles user requests for one standalone container. Call all methods on the event loop."""

    def __init__(
        self,
        record: PlainContainer,
        parts: TaskDependencies,
        bridges: Bridges,
        records: Records[PlainContainer],
        record_event: OnEvent,
        remove: Remove,
        others: Callable[[str], Task | None],
    ) -> None:
        super().__init__(record, parts, bridges, records, record_event, remove, others)
        self._lock = asyncio.Lock()
        self._requests: set[asyncio.Task[Any]] = set()

    def resume(self, found: ContainerState | None) -> None:
        """Resume supervision, and finish a user's stop or restart whose program is still running."""
        super().resume(found)
        if found is not None and found.phase == Phase.RUNNING and self._is_stopping and self.record.stopped:
            self._starts_again = self.record.stop.starts_again
            self._enqueue(self._finish_earlier_request)

    async def _finish_earlier_request(self) -> None:
        await self._until_idle()
        self._record_event("stop", self.record)
        if self._starts_again:
            self._starts_again = False
            await self._start()

    async def start(self) -> bool:
        """Start the container; False if it is already running. Raises FailedPrecondition, NotFound."""
        return await self._finish(self._start)

    async def _start(self) -> bool:
        await self._until_cleaned_up()
        if self.is_active:
            return False
        self._require_startable()
        self._stop_requested.clear()
        self._controller = None
        self.record.stopped, self.record.restarts = False, 0
        started = asyncio.get_running_loop().create_future()
        self._begin(None, started)
        try:
            await started
        except FailedPrecondition:
            await self._until_idle()
            raise
        return True

    def _require_startable(self) -> None:
        if self.removed:
            raise NotFound(f"No such container: {self.id}")
        self.neighbours.require_running()

    async def restart(self, signal_name: str, grace: Duration | None) -> bool:
        """Restart the container, and return whether it was running. Raises the errors of `start`."""
        return await self._finish(partial(self._restart, signal_name, grace))

    async def _restart(self, signal_name: str, grace: Duration | None) -> bool:
        await self._until_cleaned_up()
        self._require_startable()
        self._starts_again = True
        try:
            ran = await self._stop(signal_name, grace)
        finally:
            self._starts_again = False
        await self._start()
        return ran

    async def stop(self, signal_name: str = "", grace: Duration | None = None) -> bool:
        """Stop the container and suppress its restart policy; False if it was not running."""
        return await self._finish(partial(self._stop, signal_name, grace))

    async def _stop(self, signal_name: str, grace: Duration | None, *, removing: bool = False) -> bool:
        await self._until_cleaned_up()
        if not self.is_active:
            return False
        self.record.stopped = True
        self._save()
        self._stop_requested.set()
        if self.is_running:
            self._record_event("kill", self.record)
        self._end_run(signal_name, grace)
        await self._until_idle()
        if not removing:
            self._record_event("stop", self.record)
        return True

    async def shut_down(self) -> bool:
        """Stop the container for a machine shutdown, without marking it as stopped; False if it was not running."""
        async with self._lock:
            if not self.is_active:
                return False
            self._stop_requested.set()
            self._end_run("", None)
            await self._until_idle()
            return True

    def cancel_shutdown(self) -> None:
        """After a cancelled shutdown, start the container if it would also be started after a worker restart."""
        if not self.is_active:
            self._stop_requested.clear()
            self.resume(None)

    async def kill(self, number: int) -> None:
        """Send a signal. Raises FailedPrecondition."""
        if not self.is_running:
            raise FailedPrecondition(f"container {self.id} is not running")
        # As in Docker, these signals count as a deliberate stop, which suppresses restarts.
        is_stop = number in (signal.SIGKILL, signal.SIGTERM)
        if is_stop:
            self.record.stopped = True
            self._save()
            self._stop_requested.set()
        before = self._exits
        await self._parts.containers.signal(self.id, number)
        self._record_event("kill", self.record)
        with suppress(TimeoutError):
            async with asyncio.timeout(KILL_LIMIT):
                if number == signal.SIGKILL:
                    # Like Docker, return only when the container has exited.
                    await self._changes.wait_for(lambda: self._exits > before or self.removed)
                    await self._until_cleaned_up()
                if is_stop:
                    await self.until_saved()

    async def update(self, wanted: UpdateContainerRequest) -> None:
        """Store new limits and a new restart policy. Raises FailedPrecondition."""
        spec = self.record.task.spec
        if wanted.HasField("restart"):
            if self.record.auto_remove and wanted.restart.condition != RestartPolicy.CONDITION_NONE:
                raise FailedPrecondition(
                    "Restart policy cannot be updated because AutoRemove is enabled for the container"
                )
            spec.restart.CopyFrom(wanted.restart)
            self.record.unless_stopped = wanted.unless_stopped
            if self._has_ended_for_good():
                # Cancel a pending restart that the new policy no longer allows.
                self._stop_requested.set()
        if wanted.HasField("resources"):
            spec.resources.CopyFrom(wanted.resources)
        for throttle in [one for one in self.record.options.throttles if one.kind in wanted.cleared_throttles]:
            self.record.options.throttles.remove(throttle)
        self.record.asked = wanted.asked or self.record.asked
        self._save()
        self._record_event("update", self.record)
        await self.until_saved()

    async def delete(self, *, force: bool, with_volumes: bool = False) -> None:
        """Remove the container. Its anonymous volumes are removed only with `with_volumes`.

        Raises FailedPrecondition if it is running and `force` is not set, and ContainerError.
        """
        if force and self.is_running and (self._lock.locked() or self._is_stopping):
            # Do not wait for the grace period of a stop that is under way.
            await self._parts.containers.signal(self.id, signal.SIGKILL)
        await self._finish(partial(self._delete, force, with_volumes))

    async def _delete(self, force: bool, with_volumes: bool) -> None:
        await self._until_cleaned_up()
        if self.is_active and not force:
            raise FailedPrecondition(
                f'cannot remove container "/{self.name}": container is running: stop the container before '
                "removing or force remove"
            )
        await self._stop("", Duration(), removing=True)
        if not self.removed:
            await self._remove_all(with_volumes=with_volumes)

    async def _finish[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Run a request after earlier ones, and complete it even if the caller is cancelled."""
        return await asyncio.shield(self._enqueue(request))

    def _enqueue[T](self, request: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        async def in_turn() -> T:
            async with self._lock:
                result = await request()
                await self.until_saved()
                return result

        work = asyncio.create_task(in_turn(), name=f"container {self.id}: request")
        self._requests.add(work)
        work.add_done_callback(self._requests.discard)
        # Mark the exception as retrieved, because the caller may be gone.
        work.add_done_callback(lambda _: work.cancelled() or work.exception())
        return work

    async def leave(self) -> None:
        """Stop supervising the container, because the worker stops. The container keeps running."""
        await self.wiring.leave()
        await cancel(*self._requests, self._runs)
