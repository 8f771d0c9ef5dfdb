"""What users can ask of a container without a service: start, stop, restart, kill, update and removal.

Requests take turns, and each is answered when its effect is there. The runs themselves are in supervision.py.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from google.protobuf.duration_pb2 import Duration

from flota.base.background import cancel
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.v1.containers_pb2 import PlainContainer, UpdateContainerRequest
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import RestartPolicy
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.records import Records
from flota.worker.standalone.supervision import OnEvent, Remove, SupervisedContainer
from flota.worker.tasks.dependencies import TaskDependencies

T = TypeVar("T")

# Seconds for which a kill waits for the container's end, as with Docker.
KILL_LIMIT = 10.0


class StandaloneContainer(SupervisedContainer):
    """See the module's docstring. All methods on the event loop."""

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

    async def start(self) -> bool:
        """Let it run; false if it does already. Raises FailedPrecondition when it cannot, NotFound."""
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
        """Stop it and start it again; whether it ran. Raises what `start` does."""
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
        """Have it end, and not start again by itself; false if it did not run."""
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
        """The machine shuts down: have it end, until the next worker starts it again; false if it did not run."""
        async with self._lock:
            if not self.is_active:
                return False
            self._stop_requested.set()
            self._end_run("", None)
            await self._until_idle()
            return True

    def cancel_shutdown(self) -> None:
        """The machine stays up after all: run if the next worker would have it run."""
        if not self.is_active:
            self._stop_requested.clear()
            self.resume(None)

    async def kill(self, number: int) -> None:
        """Send a signal. Raises FailedPrecondition."""
        if not self.is_running:
            raise FailedPrecondition(f"container {self.id} is not running")
        if number in (signal.SIGKILL, signal.SIGTERM):
            # As Docker has it: that is meant.
            self.record.stopped = True
            self._stop_requested.set()
        before = self._exits
        await self._parts.containers.signal(self.id, number)
        self._record_event("kill", self.record)
        if number == signal.SIGKILL:
            # Docker answers when it is dead.
            with suppress(TimeoutError):
                async with asyncio.timeout(KILL_LIMIT):
                    await self._changes.wait_for(lambda: self._exits > before or self.removed)
                    await self._until_cleaned_up()

    def update(self, wanted: UpdateContainerRequest) -> None:
        """Remember other limits and another restart policy. Raises FailedPrecondition."""
        spec = self.record.task.spec
        if wanted.HasField("restart"):
            if self.record.auto_remove and wanted.restart.condition != RestartPolicy.CONDITION_NONE:
                raise FailedPrecondition(
                    "Restart policy cannot be updated because AutoRemove is enabled for the container"
                )
            spec.restart.CopyFrom(wanted.restart)
            self.record.unless_stopped = wanted.unless_stopped
            if self._has_ended_for_good():
                # It may be waiting for a restart that is not to come.
                self._stop_requested.set()
        if wanted.HasField("resources"):
            spec.resources.CopyFrom(wanted.resources)
        self.record.asked = wanted.asked or self.record.asked
        self._save()
        self._record_event("update", self.record)

    async def delete(self, *, force: bool, with_volumes: bool = False) -> None:
        """Leave nothing of it, but for volumes that came with it unless that is said.

        Raises FailedPrecondition when it runs and `force` is not said, ContainerError.
        """
        if force and self.is_running and self._lock.locked():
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

    async def _finish(self, request: Callable[[], Awaitable[T]]) -> T:
        """Requests take turns, and are completed even if their callers leave."""

        async def in_turn() -> T:
            async with self._lock:
                return await request()

        work = asyncio.create_task(in_turn(), name=f"container {self.id}: request")
        self._requests.add(work)
        work.add_done_callback(self._requests.discard)
        # Nobody may be left to look at its error.
        work.add_done_callback(lambda _: work.cancelled() or work.exception())
        return await asyncio.shield(work)

    async def leave(self) -> None:
        """The worker stops: look after it no longer. It runs on."""
        await self.wiring.leave()
        await cancel(*self._requests, self._runs)
