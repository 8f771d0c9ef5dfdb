"""Filters by label. Pure."""

from collections.abc import Mapping


def has_labels(labels: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Whether `labels` contains all `wanted` labels. An empty wanted value matches any value."""
    return all(key in labels and value in ("", labels[key]) for key, value in wanted.items())
