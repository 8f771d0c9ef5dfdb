"""The leader's loop for scheduled jobs. It sleeps until the next scheduled time, or until an active run changes."""

import heapq
import math
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.manager.access.owners import caller_of
from flota.manager.controllers.schedules.decide import Decision, decide
from flota.manager.loops.watch_loop import RETRY_DELAY, WatchLoop
from flota.manager.operations import Operation, Operations
from flota.manager.operations.services import runs
from flota.manager.orchestrator.model.tasks import is_news_for_tasks
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.manager.store import Event, StoreError, Transaction
from flota.rpc.errors import FlotaError
from flota.specs.services.schedules import is_enabled_by_labels, is_swarm_cronjob
from flota.specs.services.service_tasks import is_scheduled
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.store_pb2 import StoreAction
from flota.v1.users_pb2 import Owner

_log = structlog.get_logger("schedules")
# Limits on services per iteration and on bytes per transaction, since many jobs are due at the same time.
_AT_ONCE, _BYTES_AT_ONCE = 50, 500_000
# Seconds to pause for each checked task, so that a run of thousands cannot keep this loop busy.
_PAUSE_PER_TASK = 0.000_02


class Schedules(WatchLoop):
    """The control loop for scheduled jobs. Runs on the leader."""

    name = "schedules"
    kinds = ("service", "task", "node")

    def __init__(self, operations: Operations) -> None:
        super().__init__(operations.store, operations.clock)
        self._operations = operations
        # Dicts serve as ordered sets here, which keeps simulations deterministic.
        self._dirty: dict[str, None] = {}
        self._active: dict[str, None] = {}
        self._alarms: list[tuple[float, str]] = []
        self._alarm_of: dict[str, float] = {}
        self._found_by = 0.0

    def _begin(self) -> Iterator[None]:
        self._found_by = self._found_by or self._clock.now() + LEADER_FOUND_WITHIN
        for service in self._store.services:
            self._note_service(service)
            yield

    def _note_service(self, service: Service) -> None:
        if is_scheduled(service) or is_enabled_by_labels(service.spec) or service.id in self._alarm_of:
            self._dirty[service.id] = None

    def _on_events(self, events: Iterable[Event]) -> None:
        all_services = False
        for event in events:
            obj, old = event.object, event.old
            if isinstance(obj, Task):
                is_news = is_terminal(obj) or not isinstance(old, Task) or old.desired_state != obj.desired_state
                if obj.service_id in self._active and is_news:
                    self._dirty[obj.service_id] = None
            elif isinstance(obj, Service):
                self._note_service(obj)
                all_services |= is_swarm_cronjob(obj.spec)
            elif isinstance(obj, Node) and (
                not isinstance(old, Node) or event.kind == StoreAction.KIND_REMOVE or is_news_for_tasks(old, obj)
            ):
                self._dirty |= self._active
        for service in self._store.services if all_services else ():
            self._note_service(service)

    def _is_due(self) -> bool:
        now = self._clock.now()
        while self._alarms and self._alarms[0][0] <= now:
            at, service_id = heapq.heappop(self._alarms)
            if self._alarm_of.get(service_id) == at:
                del self._alarm_of[service_id]
                self._dirty[service_id] = None
        return bool(self._dirty)

    def _wake_at(self) -> float | None:
        return self._alarms[0][0] if self._alarms else None

    async def _reconcile(self) -> float:
        now = self._clock.now()
        by_owner: dict[tuple[str, str], list[str]] = {}
        size = tasks = 0
        for service_id in list(islice(self._dirty, _AT_ONCE)):
            service = self._store.services.get(service_id)
            decision = decide(service, self._store, now, self._found_by) if service is not None else Decision()
            if decision.changed is not None:
                size += decision.changed.ByteSize()
                if size > _BYTES_AT_ONCE and by_owner:
                    break
                owner = decision.changed.schedule_status.owner
                by_owner.setdefault((owner.user, owner.serial), []).append(service_id)
            del self._dirty[service_id]
            self._watch(service_id, service, decision.wake_at)
            tasks += self._store.tasks.count("service", service_id) if service_id in self._active else 0
        pause = tasks * _PAUSE_PER_TASK
        for (user, serial), service_ids in by_owner.items():
            owner = Owner(user=user, serial=serial)
            try:
                with self._operations.begin(caller_of(owner)) as op:
                    await op.commit(
                        partial(_write, op=op, owner=owner, service_ids=service_ids, found_by=self._found_by)
                    )
            except (FlotaError, StoreError) as error:
                _log.warning("cannot start or end runs yet", reason=str(error))
                conditions.report(Code.COMPONENT_FAILING, "starting scheduled runs", str(error), ttl=RETRY_TTL)
                pause = RETRY_DELAY
            self._dirty |= dict.fromkeys(service_ids)
        return pause

    def _watch(self, service_id: str, service: Service | None, wake_at: float) -> None:
        if service is not None and service.schedule_status.HasField("active"):
            self._active[service_id] = None
        else:
            self._active.pop(service_id, None)
        if wake_at == math.inf:
            self._alarm_of.pop(service_id, None)
        elif self._alarm_of.get(service_id) != wake_at:
            self._alarm_of[service_id] = wake_at
            heapq.heappush(self._alarms, (wake_at, service_id))


def _write(tx: Transaction, op: Operation, owner: Owner, service_ids: Iterable[str], found_by: float) -> None:
    """Repeat the decision inside the transaction, with the owner's rights."""
    for service in filter(None, map(tx.services.get, service_ids)):
        stored = service.schedule_status.owner
        if (stored.user, stored.serial) == (owner.user, owner.serial):
            changed = decide(service, tx, op.now(), found_by, runs.refusal(tx, op, service)).changed
            if changed is not None:
                runs.store_status(tx, changed)
