"""Sets of TCP or UDP ports. Pure."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import reduce
from operator import and_, or_


@dataclass(frozen=True, slots=True)
class PortSet:
    """An immutable set of ports, with the operators `&`, `|` and `-` of Python's sets.

    Port N is bit N of an integer. A set thus takes at most 8 KiB, and an operation on all ports takes microseconds.
    """

    _bits: int = 0

    @staticmethod
    def span(first: int, last: int) -> PortSet:
        """Return the ports from `first` to `last`, both included."""
        return PortSet((2 << last) - (1 << first) if first <= last else 0)

    def __and__(self, other: PortSet) -> PortSet:
        return PortSet(self._bits & other._bits)

    def __or__(self, other: PortSet) -> PortSet:
        return PortSet(self._bits | other._bits)

    def __sub__(self, other: PortSet) -> PortSet:
        return PortSet(self._bits ^ (self._bits & other._bits))

    def __bool__(self) -> bool:
        return bool(self._bits)

    def ranges(self) -> Iterator[tuple[int, int]]:
        """Yield the first and the last port of each range, in ascending order."""
        digits_by_port = f"{self._bits:b}"[::-1]
        for run in re.finditer("1+", digits_by_port):
            yield run.start(), run.end() - 1


NO_PORTS = PortSet()
ALL_PORTS = PortSet.span(1, 65535)


def union(sets: Iterable[PortSet]) -> PortSet:
    return reduce(or_, sets, NO_PORTS)


def intersection(sets: Iterable[PortSet]) -> PortSet:
    return reduce(and_, sets, ALL_PORTS)
