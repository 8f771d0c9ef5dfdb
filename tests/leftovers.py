"""Finds ids of removed objects that are still held in memory."""

from collections import deque
from collections.abc import Collection, Iterable


def tables_naming(owners: Iterable[object], keys: Collection[str]) -> set[str]:
    """The attributes of `owners` that hold one of `keys`, at any depth of built-in containers."""
    return {
        f"{type(owner).__name__}.{name}"
        for owner in owners
        for name, value in getattr(owner, "__dict__", {}).items()
        if not isinstance(value, str) and _holds(value, keys)
    }


def _holds(value: object, keys: Collection[str]) -> bool:
    if isinstance(value, str):
        return value in keys
    if isinstance(value, dict):
        return any(_holds(part, keys) for part in value.items())
    return isinstance(value, list | tuple | set | frozenset | deque) and any(_holds(part, keys) for part in value)
