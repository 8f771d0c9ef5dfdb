"""Prometheus metrics of services: the desired and running replicas of each, and the runs of scheduled jobs.

Only changed services are recomputed, at most once a second and one per event loop iteration, so a burst of task changes
does not block the loop.
"""

import asyncio

from prometheus_client import REGISTRY, CollectorRegistry, Gauge

from flota.base.wall_time import wall_time
from flota.manager.operations.services.statuses import status_of
from flota.manager.reports.availability import is_restarting
from flota.manager.store import Store
from flota.manager.store.schema import StoreObject
from flota.specs.access.ownership import STACK
from flota.specs.defaults import mode_of
from flota.specs.services.replicas import tasks_to_run
from flota.specs.services.schedules import FAILURES, last_result
from flota.specs.services.service_tasks import is_scheduled
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, UpdateStatus

# Seconds between polls.
_PERIOD = 1.0


class ScheduleMetrics:
    """The gauges of scheduled jobs. They come from the store, so every manager has the same."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._gauges = [
            Gauge(f"flota_schedule_{name}", text, ["service_name", "service_id"], registry=registry)
            for name, text in (
                ("next_run_timestamp_seconds", "The next scheduled time of a job; 0 = none."),
                ("last_success_timestamp_seconds", "When its last successful run ended; 0 = never."),
                ("last_run_failed", "1 if its last run failed, timed out, was missed or was refused."),
                ("running", "1 while it has an active run."),
            )
        ]
        # Names by service id.
        self._shown: dict[str, str] = {}

    def show(self, service_id: str, service: Service | None) -> None:
        """Update a service's gauges. `service` is None if it has been removed."""
        if service is None or not is_scheduled(service):
            if (name := self._shown.pop(service_id, None)) is not None:
                for gauge in self._gauges:
                    gauge.remove(name, service_id)
            return
        name = self._shown[service_id] = service.spec.annotations.name
        status = service.schedule_status
        last = last_result(status)
        failed = last is not None and last.state in FAILURES
        values = (status.next_at.seconds, status.succeeded_at.seconds, failed, status.HasField("active"))
        for gauge, value in zip(self._gauges, values, strict=True):
            gauge.labels(name, service_id).set(value)


class ServiceMetrics:
    """Gauges for each service's desired and running replicas, as in `service ls`, and for its update state."""

    def __init__(self, store: Store, registry: CollectorRegistry = REGISTRY) -> None:
        names = ["service_name", "service_id", "service_mode", "stack"]

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"flota_service_{name}", text, [*names, *labels], registry=registry)

        self._store = store
        self._desired = gauge("replicas_desired", "Tasks that a service is to have running.")
        self._running = gauge("replicas_running", "Tasks of a service that run and are to run.")
        self._update = gauge("update_state", "1 for the state that the service's newest update is in.", "state")
        self._schedules = ScheduleMetrics(registry)
        self._canary = gauge("canary_ratio", "Share of its routes' requests that a service's canary gets.")
        self._most = gauge("replicas_max", "Most replicas of a service that follows its load; else 0.")
        # The current label values by service id. The last value is the update state.
        self._shown: dict[str, tuple[str, ...]] = {}
        self._changed: dict[str, None] = {}
        self._wakeup = asyncio.Event()

    def note(self, obj: StoreObject) -> None:
        """Mark the service of a created, changed or removed object for recomputation."""
        service_id = obj.id if isinstance(obj, Service) else obj.service_id if isinstance(obj, Task) else ""
        if service_id:
            self._changed[service_id] = None
            self._wakeup.set()

    def note_node(self, node: Node, old: StoreObject | None) -> None:
        """Recompute the services on a node that went DOWN, came back or restarts.

        Tasks on a DOWN node do not count as running.
        """
        down = NodeState.NODE_STATE_DOWN
        if is_restarting(node) or (isinstance(old, Node) and (old.status.state == down) != (node.status.state == down)):
            for task in self._store.tasks.by("node", node.id):
                self.note(task)

    def check_all(self) -> None:
        """Mark all services for recomputation, because changes may have been missed."""
        self._changed.update(dict.fromkeys([*self._shown, *(service.id for service in self._store.services)]))
        self._wakeup.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            changed, self._changed = self._changed, {}
            for service_id in changed:
                self._poll(service_id)
                await asyncio.sleep(0)
            await asyncio.sleep(_PERIOD)

    def _poll(self, service_id: str) -> None:
        service = self._store.services.get(service_id)
        self._schedules.show(service_id, service)
        labels: tuple[str, ...] = ()
        if service is not None:
            about = service.spec.annotations
            labels = (about.name, service.id, mode_of(service.spec).replace("_", "-"), about.labels.get(STACK, ""))
            labels += (_update_state(service),)
        before = self._shown.get(service_id, ())
        if before and before != labels:
            for gauge in (self._desired, self._running, self._canary, self._most):
                gauge.remove(*before[:-1])
            if before[-1]:
                self._update.remove(*before)
            del self._shown[service_id]
        if service is None:
            return
        tasks, node_of = self._store.tasks.by("service", service_id), self._store.nodes.get
        status = status_of(service, tasks, node_of, wall_time())
        if any(map(is_restarting, filter(None, map(node_of, {task.node_id for task in tasks})))):
            # Keep polling: the tasks stop counting as running if the node's daemon stays stopped for too long, and no
            # event marks that moment.
            self.note(service)
        self._desired.labels(*labels[:-1]).set(tasks_to_run(service, status))
        self._running.labels(*labels[:-1]).set(status.running_tasks)
        self._canary.labels(*labels[:-1]).set(service.gate.percent / 100)
        self._most.labels(*labels[:-1]).set(service.spec.autoscale.max_replicas)
        if labels[-1]:
            self._update.labels(*labels).set(1)
        self._shown[service_id] = labels


def _update_state(service: Service) -> str:
    """Return the update state under Docker's name, such as rollback_started, or an empty string if there is none."""
    if not service.HasField("update_status"):
        return ""
    return UpdateStatus.State.Name(service.update_status.state).removeprefix("STATE_").lower()
