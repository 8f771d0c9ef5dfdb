"""The label with which an admin shares an object with other stacks. Pure."""

from collections.abc import Mapping

from flota.specs.ownership import SHARED


def shared_with(labels: Mapping[str, str]) -> frozenset[str]:
    """Return the stacks that the label names. `*` stands for all."""
    return frozenset(filter(None, map(str.strip, labels.get(SHARED, "").split(","))))
