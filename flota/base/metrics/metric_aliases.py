"""Exposes metrics under a second name: the name of Docker's equivalent metric."""

from collections.abc import Iterable, Mapping
from typing import Protocol

from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector


class Source(Protocol):
    """A gauge, counter or histogram of prometheus_client."""

    def collect(self) -> Iterable[Metric]:
        """Return the current samples."""
        ...


class MetricAliases(Collector):
    """Exposes each metric in `sources` under its key as the name, with `labels` added."""

    def __init__(self, sources: Mapping[str, Source], **labels: str) -> None:
        self._sources = sources
        self._labels = labels

    def collect(self) -> Iterable[Metric]:
        """Called in the thread that answers /metrics."""
        for name, source in self._sources.items():
            for family in source.collect():
                shown = Metric(name, family.documentation, family.type)
                for sample in family.samples:
                    if not sample.name.endswith("_created"):
                        ending = sample.name.removeprefix(family.name)
                        shown.samples.append(
                            sample._replace(name=name + ending, labels={**sample.labels, **self._labels})
                        )
                yield shown
