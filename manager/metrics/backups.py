"""Prometheus metrics of backups, from their statuses in the store."""

from contextlib import suppress

from prometheus_client import REGISTRY, CollectorRegistry, Gauge

from flota.manager.store import Store, WatchClosed


class BackupMetrics:
    """On every manager alike. The swarm's own backup has no volume; only a volume of each node has a node_id."""

    def __init__(self, store: Store, registry: CollectorRegistry = REGISTRY) -> None:
        self._store = store
        labels = ["volume", "target", "node_id"]
        text = "When the newest backup was made; 0 if there is none."
        self._last = Gauge("flota_backup_last_success_timestamp_seconds", text, labels, registry=registry)
        self._size = Gauge("flota_backup_size_bytes", "Size of the newest backup's files.", labels, registry=registry)
        self._failed = Gauge("flota_backup_failed", "1 if the last attempt failed.", labels, registry=registry)
        self._overdue = Gauge("flota_backup_overdue", "1 if a scheduled backup is late.", labels, registry=registry)
        self._shown: set[tuple[str, str, str]] = set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed), self._store.watch("backup_status") as changes:
                self.poll()
                await changes.next()

    def poll(self) -> None:
        """Bring the gauges up to date."""
        found = {(one.volume, one.target, one.only_node_id): one for one in self._store.backup_statuses}
        for labels in self._shown - found.keys():
            for gauge in (self._last, self._size, self._failed, self._overdue):
                gauge.remove(*labels)
        for labels, status in found.items():
            self._last.labels(*labels).set(status.last.time.seconds)
            self._size.labels(*labels).set(status.last.size_bytes)
            self._failed.labels(*labels).set(bool(status.error))
            self._overdue.labels(*labels).set(status.overdue)
        self._shown = set(found)
