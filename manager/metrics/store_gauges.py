"""Gauges of backups, certificates and volume copies, computed from the store on every manager.

The store may be read only on the event loop, and /metrics is served by a thread. Each collector therefore computes all
of its samples on the loop, and the thread reads the latest result.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import ClassVar

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from flota.base.wall_time import age_of, wall_time
from flota.manager.clocks.clock import seconds
from flota.manager.controllers.acme.expiry import listed
from flota.manager.store import Store, WatchClosed
from flota.manager.store.schema import ANY_COPIED

# Values by label values.
type Samples = Mapping[tuple[str, ...], float]


class StoreGauges(Collector):
    """Gauges that are recomputed as a whole, so the series of a removed object disappear with it."""

    # Name, help text and label names of each gauge.
    gauges: ClassVar[Sequence[tuple[str, str, Sequence[str]]]]
    # The kinds of objects whose changes cause a new computation.
    kinds: ClassVar[tuple[str, ...]]
    # The minimum and maximum seconds between computations. The maximum applies while there are samples; None disables
    # it.
    min_interval: ClassVar[float] = 0.0
    max_interval: ClassVar[float | None] = None

    def __init__(self, store: Store, registry: CollectorRegistry = REGISTRY) -> None:
        self._store = store
        self._latest: Sequence[Samples] = [{} for _ in self.gauges]
        registry.register(self)

    @abstractmethod
    async def _compute(self) -> Sequence[Samples]:
        """The samples of each gauge, in the order of `gauges`."""

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with suppress(WatchClosed, TimeoutError), self._store.watch(*self.kinds) as changes:
                await self.poll()
                async with asyncio.timeout(self.max_interval if any(self._latest) else None):
                    await changes.next()
            await asyncio.sleep(self.min_interval)

    async def poll(self) -> None:
        """Bring the gauges up to date."""
        self._latest = await self._compute()

    def collect(self) -> Iterable[Metric]:
        for (name, text, label_names), samples in zip(self.gauges, self._latest, strict=True):
            family = GaugeMetricFamily(name, text, labels=label_names)
            for labels, value in samples.items():
                family.add_metric(labels, float(value))
            yield family


class BackupMetrics(StoreGauges):
    """Gauges of backups.

    The label `volume` is empty for the swarm's own backup. `node_id` is set only for a volume that exists on every
    node.
    """

    _LABELS = ("volume", "target", "node_id")
    gauges = (
        (
            "flota_backup_last_success_timestamp_seconds",
            "When the newest backup was made; 0 if there is none.",
            _LABELS,
        ),
        ("flota_backup_size_bytes", "Size of the newest backup's files.", _LABELS),
        ("flota_backup_failed", "1 if the last attempt failed.", _LABELS),
        ("flota_backup_overdue", "1 if a scheduled backup is late.", _LABELS),
    )
    kinds = ("backup_status",)

    async def _compute(self) -> Sequence[Samples]:
        statuses = [((one.volume, one.target, one.only_node_id), one) for one in self._store.backup_statuses]
        return (
            {labels: one.last.time.seconds for labels, one in statuses},
            {labels: one.last.size_bytes for labels, one in statuses},
            {labels: bool(one.error) for labels, one in statuses},
            {labels: one.overdue for labels, one in statuses},
        )


class CertificateMetrics(StoreGauges):
    """The validity of the certificate of each host that has a route."""

    _LABELS = ("host", "secret")
    gauges = (
        ("flota_certificate_expiry_timestamp_seconds", "When the last certificate of a route's host expires.", _LABELS),
        ("flota_certificate_start_timestamp_seconds", "When that certificate became valid.", _LABELS),
    )
    kinds = ("secret", "service")
    min_interval, max_interval = 2.0, 60.0

    async def _compute(self) -> Sequence[Samples]:
        found = [((host, one.secret), one) for one in await listed(self._store, wall_time()) for host in one.needed_for]
        return {labels: one.end for labels, one in found}, {labels: one.begin for labels, one in found}


class CopyMetrics(StoreGauges):
    """The age of each copy of a volume, and which volumes lag behind."""

    gauges = (
        ("flota_volume_copy_age_seconds", "Age of the state that a node's copy of a volume has.", ("volume", "node")),
        (
            "flota_volume_copies_behind",
            "1 while a volume has fewer copies than its mount asks for, or older ones.",
            ("volume",),
        ),
    )
    kinds = ("volume_home",)
    min_interval, max_interval = 1.0, 0.0

    async def _compute(self) -> Sequence[Samples]:
        homes = self._store.volume_homes.by("copied", ANY_COPIED)
        copies = [(home.name, copy) for home in homes for copy in home.copies]
        return (
            {(name, copy.hostname): max(age_of(seconds(copy.taken_at)), 0.0) for name, copy in copies},
            {(home.name,): bool(home.copy_trouble) for home in homes},
        )
