"""Puts services with `sleep_after` to sleep once no reverse proxy has seen a request for that long.

Nodes report the time of the last request, and whether a request is waiting (reverse_proxy/sleeping.py). These times are
kept only in memory, so a new leader counts from its own start. No service is put to sleep while a node's state is
unknown or disconnected, since that node may have had requests. The orchestrator then stops the tasks of a sleeping
service (`is_idle`).
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse
from typing import Any

import structlog

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations.services.sleep import put_to_sleep, wake
from flota.manager.store import Event, ReadTables, Store, StoreError, tasks_of
from flota.rpc.errors import FlotaError, Unavailable
from flota.specs.routing.reverse_proxy import report_interval
from flota.specs.services.service_tasks import is_idle
from flota.specs.task_states import ORCHESTRATED
from flota.v1.dispatcher_pb2 import ReportRequestsRequest, ReportRequestsResponse
from flota.v1.dispatcher_pb2_grpc import SleepingServicesServicer
from flota.v1.objects_pb2 import Service
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeState, TaskState

_log = structlog.get_logger("sleeping")
_UNCERTAIN_STATES = (NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_DISCONNECTED)
# Seconds between checks while a node's state is unknown or disconnected.
_RECHECK_INTERVAL = 1.0


class SleepingServices(SleepingServicesServicer, WatchLoop):
    """The leader's loop for sleeping services, and the service that nodes report to."""

    name = "sleeping services"
    kinds = ("service",)

    def __init__(self, store: Store, clock: Clock, is_backing_up: Callable[[str], bool] = lambda id: False) -> None:
        """`is_backing_up` gets a service's id. A backup's commands run in a task, which sleep would stop."""
        WatchLoop.__init__(self, store, clock)
        self._is_backing_up = is_backing_up
        # The time of the last request or other activity, for each awake service that may sleep.
        self._awake: dict[str, float] = {}
        self._leads = False
        self._not_before = 0.0

    async def run(self) -> None:
        """Runs until cancelled."""
        self._leads = True
        try:
            await super().run()
        finally:
            self._leads = False

    async def ReportRequests(self, request: ReportRequestsRequest, context: Any) -> ReportRequestsResponse:
        """Raises Unavailable."""
        if not self._leads:
            raise Unavailable("this manager does not lead: try again")
        now = self._clock.now()
        for one in request.services:
            if one.service_id in self._awake:
                ago = 0.0 if one.waits else max(0.0, one.ago.ToNanoseconds() / 1e9)
                self._awake[one.service_id] = max(self._awake[one.service_id], now - ago)
        wanted = [one.service_id for one in request.services if one.waits]
        asleep = [id for id in wanted if (found := self._store.services.get(id)) and found.HasField("asleep_since")]
        if asleep:
            await self._store.update(lambda tx: wake(tx, asleep))
            _log.info("a request wakes services", services=asleep)
        return ReportRequestsResponse()

    def _begin(self) -> Iterator[None]:
        self._awake.clear()
        for service in self._store.services:
            self._take(service, anew=True)
            yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            if not isinstance(event.object, Service):
                continue
            if event.kind == StoreAction.KIND_REMOVE:
                self._awake.pop(event.object.id, None)
            else:
                old = event.old
                changed = isinstance(old, Service) and old.spec_version != event.object.spec_version
                self._take(event.object, anew=changed)

    def _take(self, service: Service, anew: bool) -> None:
        if not service.spec.HasField("sleep_after") or is_idle(service):
            self._awake.pop(service.id, None)
        elif anew or service.id not in self._awake:
            self._awake[service.id] = self._clock.now()

    def _due(self, service_id: str, last: float) -> float:
        """Return when the service falls asleep unless a request arrives, allowing for the nodes' reporting delay."""
        service = self._store.services.get(service_id)
        if service is None:
            return last
        after = service.spec.sleep_after.ToNanoseconds() / 1e9
        return last + after + 2 * report_interval(after)

    def _wake_at(self) -> float | None:
        soonest = min((self._due(id, last) for id, last in self._awake.items()), default=None)
        return None if soonest is None else max(soonest, self._not_before)

    def _is_due(self) -> bool:
        at = self._wake_at()
        return at is not None and at <= self._clock.now()

    async def _reconcile(self) -> float:
        now = self._clock.now()
        if any(node.status.state in _UNCERTAIN_STATES for node in self._store.nodes):
            self._not_before = now + _RECHECK_INTERVAL
            return 0.0
        due = []
        for service_id, last in self._awake.items():
            if self._due(service_id, last) > now:
                continue
            began = _running_since(self._store, service_id, now)
            if self._due(service_id, began) <= now:
                due.append(service_id)
                began = now
            # Restart the idle timer, in case the service cannot sleep now.
            self._awake[service_id] = began
        if not due:
            return 0.0
        try:
            slept = await self._store.update(lambda tx: put_to_sleep(tx, filterfalse(self._is_backing_up, due), now))
        except (FlotaError, StoreError) as error:
            _log.info("services do not fall asleep yet", reason=str(error))
            return RETRY_DELAY
        if slept:
            _log.info("no requests came: services fall asleep", services=slept)
        return 0.0


def _running_since(tables: ReadTables, service_id: str, now: float) -> float:
    """Return when the service's newest running task started, or `now` if none runs.

    A start counts as activity, because users tend to visit a service that they have just started.
    """
    return max(
        (
            seconds(task.status.applied_at)
            for task in tasks_of(tables, service_id, ORCHESTRATED)
            if task.status.state == TaskState.TASK_STATE_RUNNING and task.desired_state <= TaskState.TASK_STATE_COMPLETE
        ),
        default=now,
    )
