"""The leader's loop for notifications: one task keeps the notifiers' alerts up to date, others send their outboxes.

A notice is stored before it is sent, and removed after. So none is lost; one is sent twice only if the leader fails
between the receiver's answer and that removal.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import nullcontext, suppress

import structlog
from prometheus_client import Counter

from flota.base.background import TaskGroup
from flota.manager.controllers.notifications import delivery
from flota.manager.controllers.notifications.conditions import conditions_of
from flota.manager.controllers.notifications.decide import decide
from flota.manager.controllers.notifications.deploys import POLL_INTERVAL, successful_deploys
from flota.manager.controllers.notifications.outbox import after_delivery, message_of, send_at
from flota.manager.operations import Operations, notifiers
from flota.manager.problems.loop import ProblemList, Problems
from flota.manager.store import StoreError, WatchClosed, Watcher
from flota.manager.watch_loop import RETRY_DELAY
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.notifications import DEPLOYED, is_heartbeat
from flota.v1.notifications_pb2 import Notifier

_log = structlog.get_logger("notifications")
MESSAGES = Counter("flota_notifications_total", "Messages to notifiers: sent or failed.", ["notifier", "result"])
# Seconds between two decisions: at least, and at most.
_PAUSE, _PERIOD = 1.0, 60.0
# Child processes at a time.
_SENDERS = 4


class Notifications:
    """A loop of the leader."""

    name = "notifications"

    def __init__(
        self, operations: Operations, problems: Problems, deliver: delivery.Deliver = delivery.deliver
    ) -> None:
        self._operations, self._store, self._clock = operations, operations.store, operations.clock
        self._problems, self._deliver = problems, deliver
        self._sending: set[str] = set()
        self._senders = asyncio.Semaphore(_SENDERS)

    async def run(self) -> None:
        """Runs until cancelled."""
        async with TaskGroup() as group:
            while True:
                with suppress(WatchClosed), self._store.watch("notifier") as changes:
                    relay = group.create_task(self._wake_on_problems(changes))
                    try:
                        while True:
                            await self._round(group, changes)
                    finally:
                        relay.cancel()

    async def _wake_on_problems(self, changes: Watcher) -> None:
        listed = ProblemList()
        while True:
            listed = await self._problems.changed(listed)
            changes.nudge()

    async def _round(self, group: TaskGroup, changes: Watcher) -> None:
        changes.take()
        if (listed := self._problems.latest) is None or not len(self._store.notifiers):
            await changes.next()
            return
        found = conditions_of(listed)
        is_announcing = any(DEPLOYED in notifier.topics for notifier in self._store.notifiers)
        deploys = successful_deploys(self._store, self._clock.now()) if is_announcing else []
        wake_at = self._clock.now() + (POLL_INTERVAL if is_announcing else _PERIOD)

        def updated(stored: Notifier) -> tuple[Notifier, float]:
            return decide(notifiers.adopted(self._store.trial(), stored), found, self._clock.now(), deploys)

        for notifier in self._store.notifiers:
            changed, due = updated(notifier)
            wake_at = min(wake_at, due)
            if changed != notifier:
                await self._write(notifier, lambda stored: updated(stored)[0])
            stored = self._store.notifiers.get(notifier.id)
            due = math.inf if stored is None or stored.id in self._sending else send_at(stored, self._clock.now())
            if due <= self._clock.now():
                self._sending.add(notifier.id)
                group.create_task(self._send(notifier))
            else:
                wake_at = min(wake_at, due)
        await asyncio.sleep(_PAUSE)
        if not changes.take():
            with suppress(TimeoutError):
                async with asyncio.timeout(min(_PERIOD, wake_at - self._clock.now())):
                    await changes.next()

    async def _send(self, notifier: Notifier) -> None:
        try:
            # Receivers that hang must not delay a heartbeat.
            async with nullcontext() if is_heartbeat(notifier) else self._senders:
                # The read barrier makes a quorum confirm this leader now. A deposed leader must not repeat the new
                # leader's messages, and must not send a heartbeat.
                await self._store.catch_up()
                sent, now = self._store.notifiers.get(notifier.id), self._clock.now()
                if sent is None or send_at(sent, now) > now:
                    return
                error = await self._deliver_next(sent)
            MESSAGES.labels(sent.name, "failed" if error else "sent").inc()
            if error:
                _log.warning("a notification was not delivered", notifier=sent.name, reason=error)
            await self._write(sent, lambda stored: after_delivery(stored, sent, error, self._clock.now()))
        except (FlotaError, StoreError) as error:
            _log.info("no notification is sent now", reason=str(error))
        finally:
            self._sending.discard(notifier.id)

    async def _deliver_next(self, notifier: Notifier) -> str:
        try:
            url = notifiers.url_of(self._store.trial(), notifier)
        except FailedPrecondition as error:
            return str(error)
        return await self._deliver(url, message_of(notifier, self._store.cluster.id if self._store.cluster else ""))

    async def _write(self, notifier: Notifier, change: Callable[[Notifier], Notifier]) -> None:
        """Until it is committed: to give up after a delivery would repeat the message."""
        while True:
            try:
                return await self._store.update(lambda tx: notifiers.change_state(tx, notifier.id, change))
            except (FlotaError, StoreError) as error:
                _log.info("cannot store a notifier's state yet", reason=str(error))
                await asyncio.sleep(RETRY_DELAY)
