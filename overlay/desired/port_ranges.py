"""Finds runs of consecutive ports, so that the kernel gets one rule for a range instead of thousands. Pure."""

from collections.abc import Callable, Container, Mapping
from typing import NamedTuple, TypeVar

T = TypeVar("T")
# Shorter runs keep a rule, and thus a round robin, for each port.
MIN_RANGE = 16


class PortRange(NamedTuple):
    protocol: str
    first: int
    last: int

    def ports(self) -> list[tuple[str, int]]:
        return [(self.protocol, number) for number in range(self.first, self.last + 1)]


def may_be_in_range(port: tuple[str, int], ports: Container[tuple[str, int]]) -> bool:
    """A quick test: a range extends for at least half its length on one side of each of its ports."""
    protocol, number = port
    return (protocol, number - MIN_RANGE // 2) in ports or (protocol, number + MIN_RANGE // 2) in ports


def split_ranges(
    ports: Mapping[tuple[str, int], T], continues: Callable[[T, T], bool]
) -> tuple[dict[tuple[str, int], T], dict[PortRange, T]]:
    """Return the single ports, and the ranges with their first values. `continues` compares two neighbours' values."""
    runs: list[list[tuple[str, int]]] = []
    for port in sorted(ports):
        previous = port[0], port[1] - 1
        if previous in ports and continues(ports[previous], ports[port]):
            runs[-1].append(port)
        else:
            runs.append([port])
    singles = {port: ports[port] for run in runs if len(run) < MIN_RANGE for port in run}
    return singles, {PortRange(*run[0], run[-1][1]): ports[run[0]] for run in runs if len(run) >= MIN_RANGE}
