"""Creates the series of labelled counters in advance.

Prometheus computes `increase()` from two samples, so it misses the first event of a series that appears with 1.
"""

from collections.abc import Iterable

from prometheus_client import Counter


def start_at_zero(counter: Counter, values: Iterable[str]) -> None:
    """Export a counter with one label as 0 for each of these label values."""
    for value in values:
        counter.labels(value)
