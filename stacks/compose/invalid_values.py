"""Collects the invalid values of services that `docker stack deploy` accepts and ignores.

Such a value does not make its file unreadable, because a deployed service may have it. It is left out, and a deploy
refuses it where it is new (translation/keys.py).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from flota.stacks.compose.tree import Gap, SourceLocation

_collected: ContextVar[list[Gap]] = ContextVar("invalid values")


@contextmanager
def collecting_invalid() -> Iterator[list[Gap]]:
    """Collect the values that are left out in this block. The path of each is "services", the service and its key."""
    gaps: list[Gap] = []
    with _collected.set(gaps):
        yield gaps


def leave_out(location: SourceLocation, value: object, fault: str) -> None:
    """Report that a value of a service is invalid, and is not applied."""
    _collected.get([]).append(Gap(location.path[:3], location.place, str(value), {}, fault))
