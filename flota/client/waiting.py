"""Waits until services have converged, with one Watch stream for all of them. A Display gets the progress."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.client.errors import NotConverged
from flota.client.logs import last_lines
from flota.client.reconnect import until_true
from flota.specs.services.convergence import Convergence, Goal, Progress, update_mark
from flota.specs.services.stability import Stability, Stuck
from flota.v1.control_pb2 import WatchMessage, WatchRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.store_pb2 import StoreAction

if TYPE_CHECKING:
    from flota.client.session import Session

REDRAW_SECONDS = 0.1
_LOG_LINES = 10


async def failure_report(session: Session, reason: str, task_id: str, advice: Sequence[str]) -> str:
    """The reason, then the last log lines of the failed task if there is one, then the advice."""
    lines = await last_lines(session, task_id, _LOG_LINES) if task_id else []
    logs = [f"Last log lines of task {task_id[:12]}:", *(f"  {line}" for line in lines)] if lines else []
    return "\n".join([reason, *logs, *advice])


class Waiter:
    """The wait for some services."""

    def __init__(
        self,
        session: Session,
        services: Sequence[Service],
        display: Display | None = None,
        rollback_wanted: bool = False,
        goals: Mapping[str, Goal] | None = None,
        standstill: float | None = None,
    ) -> None:
        """`goals` by the services' ids; without one, a service shall be stable.

        The wait is given up after `standstill` seconds without progress, plus the time for which an update may pause by
        design; None = never.
        """
        self._session = session
        self._services = {
            service.id: Convergence(
                service,
                old_update=update_mark(service),
                rollback_wanted=rollback_wanted,
                goal=(goals or {}).get(service.id, Goal.STABLE),
            )
            for service in services
        }
        self._display = display or Display()
        self._stability = Stability(self._services, time.monotonic(), standstill)

    def history(self, tasks: Sequence[Task]) -> None:
        """Earlier tasks: their failures do not count."""
        for task in tasks:
            if task.service_id in self._services:
                self._services[task.service_id].remember_history([task])

    async def run(self) -> None:
        """Return when all services are stable. Raises NotConverged."""
        try:
            await until_true(self._session, self._follow)
        except Stuck as stuck:
            raise NotConverged(await failure_report(self._session, str(stuck), stuck.task_id, stuck.advice)) from None
        finally:
            self._display.close()

    async def _follow(self, hear: Callable[[], None]) -> bool:
        """Follow one stream; False when it ended before all was stable."""
        async for _ in self._messages():
            hear()
            if self._stability.check(time.monotonic(), self._display):
                return True
        return False

    async def _messages(self) -> AsyncIterator[None]:
        """Yields after every relevant change, and whenever a time limit must be checked."""
        ids = list(self._services)
        request = WatchRequest(
            selectors=[
                WatchRequest.Selector(kind="service", ids=ids),
                WatchRequest.Selector(kind="task", service_ids=ids),
                WatchRequest.Selector(kind="node"),
            ],
            include_existing=True,
        )
        stream = self._session.control.Watch(request)
        for convergence in self._services.values():
            convergence.tasks.clear()
        reading: asyncio.Future[object] = asyncio.ensure_future(stream.read())
        complete = False
        there: set[str] = set()
        try:
            while True:
                await asyncio.wait([reading], timeout=self._next_check())
                while reading.done():
                    message = reading.result()
                    if not isinstance(message, WatchMessage):
                        return  # The stream's end.
                    there.add(message.object.service.id)
                    if message.kind == StoreAction.KIND_UNSPECIFIED:
                        complete = True
                        self._check_removed(there)
                    self._apply(message)
                    reading = asyncio.ensure_future(stream.read())
                    await asyncio.sleep(0)
                if complete:
                    yield
        finally:
            reading.cancel()
            stream.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await reading

    def _check_removed(self, there: set[str]) -> None:
        """Raise NotConverged when a service was removed before the stream began."""
        for service_id, convergence in self._services.items():
            if service_id not in there:
                raise NotConverged(f"service {convergence.service.spec.annotations.name} was removed")

    def _next_check(self) -> float | None:
        """Seconds until a time limit must be checked."""
        dues = [self._stability.next_check(time.monotonic())]
        if self._display.due:
            dues.append(REDRAW_SECONDS)
        if self._stability.counting_down:
            dues.append(1.0)  # Wake up every second to show the countdown.
        return min((due for due in dues if due is not None), default=None)

    def _apply(self, message: WatchMessage) -> None:
        removed = message.kind == StoreAction.KIND_REMOVE
        thing = message.object
        match thing.WhichOneof("kind"):
            case "service" if thing.service.id in self._services:
                if removed:
                    raise NotConverged(f"service {thing.service.spec.annotations.name} was removed")
                self._services[thing.service.id].service = thing.service
            case "task" if thing.task.service_id in self._services:
                self._services[thing.task.service_id].observe_task(thing.task, removed)
            case "node":
                for convergence in self._services.values():
                    convergence.nodes[thing.node.id] = thing.node


class Display:
    """Shows progress; this base class shows nothing."""

    due = False

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None:
        """Show the progress of service `name`; `seconds_left` until it counts as stable, None when it is not ready."""

    def note(self, text: str) -> None:
        """Show a line once."""

    def close(self) -> None:
        """End the display."""
