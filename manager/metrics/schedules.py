"""Prometheus metrics of scheduled jobs, from the store: the same on every manager."""

from prometheus_client import CollectorRegistry, Gauge

from flota.specs.services.schedules import FAILURES, last_result
from flota.specs.services.service_tasks import is_scheduled
from flota.v1.objects_pb2 import Service


class ScheduleMetrics:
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
