"""Metrics that are shown under a second name, too: the one that Docker gives the same figure."""

from collections.abc import Iterable, Mapping
from typing import Protocol

from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector


class Source(Protocol):
    """A gauge, counter or histogram of prometheus_client."""

    def collect(self) -> Iterable[Metric]:
        """Its figures now."""
        ...


class MetricAliases(Collector):
    """Shows each of `sources` again, under the key's name and with these labels besides."""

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
