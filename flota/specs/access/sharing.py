"""The label with which an admin shares an object with other stacks. Pure."""

from collections.abc import Collection, Mapping

from flota.specs.access.ownership import SHARED
from flota.specs.stacks.stack_names import covers


def shared_with(labels: Mapping[str, str]) -> frozenset[str]:
    """Return the stacks and prefixes that the label names. `*` stands for all."""
    return frozenset(filter(None, map(str.strip, labels.get(SHARED, "").split(","))))


def is_shared(entries: Collection[str], stack: str) -> bool:
    """Whether an object whose label has these entries is shared with `stack`."""
    return "*" in entries or covers(entries, stack)
