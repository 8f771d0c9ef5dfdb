"""Prometheus metrics of the front door's certificates: until when each host has a valid one."""

import asyncio
import time
from contextlib import suppress

from prometheus_client import REGISTRY, CollectorRegistry, Gauge

from flota.manager.controllers.acme.expiry import listed
from flota.manager.store import Store, WatchClosed

# Seconds between polls: at least, and at most.
_PAUSE, _PERIOD = 2.0, 60.0


class CertificateMetrics:
    """On every manager alike."""

    def __init__(self, store: Store, registry: CollectorRegistry = REGISTRY) -> None:
        self._store = store
        labels = ["host", "secret"]
        text = "When the last certificate of a route's host expires."
        self._end = Gauge("flota_certificate_expiry_timestamp_seconds", text, labels, registry=registry)
        text = "When that certificate became valid."
        self._begin = Gauge("flota_certificate_start_timestamp_seconds", text, labels, registry=registry)
        self._shown: set[tuple[str, str]] = set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed, TimeoutError), self._store.watch("secret", "service") as changes:
                await self.poll()
                async with asyncio.timeout(_PERIOD if self._shown else None):
                    await changes.next()
            await asyncio.sleep(_PAUSE)

    async def poll(self) -> None:
        """Bring the gauges up to date."""
        found = {(host, one.secret): one for one in await listed(self._store, time.time()) for host in one.needed_for}
        for labels in self._shown - found.keys():
            self._end.remove(*labels)
            self._begin.remove(*labels)
        for labels, one in found.items():
            self._end.labels(*labels).set(one.end)
            self._begin.labels(*labels).set(one.begin)
        self._shown = set(found)
