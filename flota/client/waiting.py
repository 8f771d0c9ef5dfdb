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
from flota.specs.convergence import Convergence, Goal, Progress, update_mark
from flota.specs.service_tasks import is_idle
from flota.specs.syntax.units import NANO, format_duration
from flota.v1.control_pb2 import WatchMessage, WatchRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.store_pb2 import StoreAction

if TYPE_CHECKING:
    from flota.client.session import Session

REDRAW_SECONDS = 0.1
# A global service without any task after this time has no suitable node.
_NO_NODE_SECONDS = 3.0
_LOG_LINES = 10


class _Failed(NotConverged):
    """A failure whose report is not complete yet."""

    def __init__(self, reason: str, task_id: str, advice: Sequence[str]) -> None:
        super().__init__(reason)
        self.task_id, self.advice = task_id, advice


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
        self._since: dict[str, float] = {}
        # When services that are ready now will count as stable.
        self._dues: list[float] = []
        self._start = time.monotonic()
        self._standstill = standstill
        # The last progress, and its time.
        self._picture: object = None
        self._moved = self._start
        # Extra time for an update's own delays.
        self._pause = 0.0

    def history(self, tasks: Sequence[Task]) -> None:
        """Earlier tasks: their failures do not count."""
        for task in tasks:
            if task.service_id in self._services:
                self._services[task.service_id].remember_history([task])

    async def run(self) -> None:
        """Return when all services are stable. Raises NotConverged."""
        try:
            await until_true(self._follow)
        except _Failed as failed:
            raise NotConverged("\n".join([str(failed), *await self._logs(failed.task_id), *failed.advice])) from None
        finally:
            self._display.close()

    async def _logs(self, task_id: str) -> list[str]:
        lines = await last_lines(self._session, task_id, _LOG_LINES) if task_id else []
        return [f"Last log lines of task {task_id[:12]}:", *(f"  {line}" for line in lines)] if lines else []

    async def _follow(self, hear: Callable[[], None]) -> bool:
        """Follow one stream; False when it ended before all was stable."""
        async for _ in self._messages():
            hear()
            if self._look():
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
        now = time.monotonic()
        # Only for services that were not stable at the last check: a time in the past would not wait at all.
        dues = list(self._dues)
        if now < self._start + _NO_NODE_SECONDS:
            dues.append(self._start + _NO_NODE_SECONDS)
        if self._display.due:
            dues.append(now + REDRAW_SECONDS)
        if self._dues:
            dues.append(now + 1.0)  # Wake up every second to show the countdown.
        if self._standstill is not None:
            dues.append(max(now + REDRAW_SECONDS, self._moved + self._standstill + self._pause))
        return max(0.0, min(dues) - now) if dues else None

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

    def _look(self) -> bool:
        """Show the progress; True when all services are stable. Raises NotConverged."""
        now = time.monotonic()
        stable = True
        self._dues.clear()
        for service_id, convergence in self._services.items():
            name = convergence.service.spec.annotations.name
            progress = convergence.progress()
            if progress.failure:
                self._display.show(name, progress, None)
                reason = f"service {name} does not converge: {progress.failure}"
                raise _Failed(reason, progress.failed_task_id, convergence.advice())
            stopped = is_idle(convergence.service)
            no_tasks = not (progress.converged or progress.wanted or stopped or convergence.updating)
            if no_tasks and now - self._start > _NO_NODE_SECONDS:
                self._display.note(f"{name}: no node takes its tasks now; they start when one does")
                continue
            if not progress.converged:
                self._since.pop(service_id, None)
                self._display.show(name, progress, None)
                stable = False
                continue
            since = self._since.setdefault(service_id, now)
            left = 0.0 if convergence.is_job else max(0.0, since + convergence.monitor - now)
            self._display.show(name, progress, left)
            if left > 0:
                self._dues.append(now + left)
                stable = False
        if not stable:
            self._check_standstill(now)
        return stable

    def _check_standstill(self, now: float) -> None:
        """Raise NotConverged after too long without progress, with the services that are stuck."""
        left = [each for each in self._services.values() if not each.progress().converged]
        picture = [
            (each.service.spec.annotations.name, [(line.place, line.state) for line in each.progress().lines])
            for each in left
        ]
        if picture != self._picture or not left:
            self._picture, self._moved = picture, now
        self._pause = max((each.pause for each in left), default=0.0)
        if self._standstill is not None and now - self._moved >= self._standstill + self._pause:
            reasons = "; ".join(f"service {each.service.spec.annotations.name}: {each.standing()}" for each in left)
            since = format_duration(round(self._standstill * NANO))
            raise NotConverged(f"nothing has moved for {since}, so the wait is over: {reasons}")


class Display:
    """Shows progress; this base class shows nothing."""

    due = False

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None:
        """Show the progress of service `name`; `seconds_left` until it counts as stable, None when it is not ready."""

    def note(self, text: str) -> None:
        """Show a line once."""

    def close(self) -> None:
        """End the display."""
