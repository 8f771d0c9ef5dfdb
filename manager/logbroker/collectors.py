"""Tells a worker where a service ships its logs now. Pure."""

from collections.abc import Mapping
from urllib.parse import urlsplit

from flota.manager.orchestrator.model.tasks import log_driver_of
from flota.manager.store import Store
from flota.specs.access.ownership import queue_owner
from flota.specs.logs import log_drivers
from flota.v1.logs_pb2 import LogCollector

_PUBLIC_PATHS = ("", "/loki/api/v1/push", "/api/prom/push")


def collector_of(store: Store, service_name: str, node_id: str) -> LogCollector:
    """Return the service's collector; empty if it has none, or if the node may not know it."""
    service = store.services.by_name(service_name)
    if service is None:
        return LogCollector()
    driver = log_driver_of(service.spec.task, store.cluster)
    if driver is None or driver.name not in log_drivers.REMOTE:
        return LogCollector()
    options = log_drivers.collector_options(driver.name, driver.options)
    if _has_credentials(options) and all(task.node_id != node_id for task in store.tasks.by("service", service.id)):
        return LogCollector()
    return LogCollector(driver=driver.name, options=options, owner=queue_owner(service.spec.annotations))


def _has_credentials(options: Mapping[str, str]) -> bool:
    """A URL can hold a password before its host, or a token in its path or query."""
    path = urlsplit(options.get("loki-url", "")).path.rstrip("/")
    return path not in _PUBLIC_PATHS or any("@" in value or "?" in value for value in options.values())
