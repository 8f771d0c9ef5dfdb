"""Prometheus metrics of the copies of volumes: how old each is, and which are behind."""

import asyncio
import time
from contextlib import suppress

from prometheus_client import REGISTRY, CollectorRegistry, Gauge

from flota.manager.clock import seconds
from flota.manager.store import Store, WatchClosed
from flota.manager.store.schema import ANY_COPIED

# Seconds between polls while there are copies.
_PERIOD = 1.0


class CopyMetrics:
    """On every manager alike."""

    def __init__(self, store: Store, registry: CollectorRegistry = REGISTRY) -> None:
        self._store = store
        text = "Age of the state that a node's copy of a volume has."
        self._age = Gauge("flota_volume_copy_age_seconds", text, ["volume", "node"], registry=registry)
        text = "1 while a volume has fewer copies than its mount asks for, or older ones."
        self._behind = Gauge("flota_volume_copies_behind", text, ["volume"], registry=registry)
        self._shown: dict[Gauge, set[tuple[str, ...]]] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed), self._store.watch("volume_home") as changes:
                while not self.poll():
                    await changes.next()
            await asyncio.sleep(_PERIOD)

    def poll(self) -> bool:
        """Bring the gauges up to date; whether they show anything."""
        homes, now = self._store.volume_homes.by("copied", ANY_COPIED), time.time()
        ages = ((home, copy, now - seconds(copy.taken_at)) for home in homes for copy in home.copies)
        self._show(self._age, {(home.name, copy.hostname): max(age, 0.0) for home, copy, age in ages})
        self._show(self._behind, {(home.name,): float(bool(home.copy_trouble)) for home in homes})
        return bool(homes)

    def _show(self, gauge: Gauge, values: dict[tuple[str, ...], float]) -> None:
        for labels in self._shown.get(gauge, set()) - values.keys():
            gauge.remove(*labels)
        for labels, value in values.items():
            gauge.labels(*labels).set(value)
        self._shown[gauge] = set(values)
