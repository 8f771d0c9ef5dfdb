"""Folds a list of published ports into ranges. Pure.

As in Docker's API, messages have one PortConfig for each port, so a range makes a list of thousands. Code that reads
such a list at every event reads its ranges instead, which are computed once for each distinct message.
"""

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from functools import lru_cache
from itertools import repeat
from typing import TYPE_CHECKING, NamedTuple

from flota.v1.types_pb2 import Endpoint, EndpointSpec, PortConfig, PortStatus

if TYPE_CHECKING:
    from flota.v1.dispatcher_pb2 import NetworkService

type PortList = EndpointSpec | Endpoint | PortStatus | NetworkService
# Shorter lists are quicker to read than to fold.
_MIN_FOLDED = 32


class PortRange(NamedTuple):
    """Ports that equal `first`, except that their published and target ports count up. Do not modify `first`."""

    first: PortConfig
    length: int = 1

    @property
    def published(self) -> range:
        """Empty for a port that has no number yet."""
        start = self.first.published_port
        return range(start, start + self.length if start else 0)

    @property
    def targets(self) -> range:
        return range(self.first.target_port, self.first.target_port + self.length)

    def port(self, index: int) -> PortConfig:
        port = copy.deepcopy(self.first)
        port.published_port += index
        port.target_port += index
        return port

    def node_ports(self) -> Iterator[tuple[int, int]]:
        """Yield (protocol, published port) for each port."""
        return zip(repeat(self.first.protocol), self.published)


def port_ranges(message: PortList) -> Sequence[PortRange]:
    """Return ranges that together have exactly `message.ports`, in the order of their first ports in that list."""
    if len(message.ports) < _MIN_FOLDED:
        return [PortRange(port) for port in message.ports]
    return _fold(type(message).FromString, message.SerializeToString(deterministic=True))


def first_ports(message: PortList) -> list[PortConfig]:
    """Return one port of each range, for a question that does not concern the numbers."""
    return [ports.first for ports in port_ranges(message)]


def ports_where(message: PortList, condition: Callable[[PortConfig], object]) -> list[PortConfig]:
    """Return the ports that meet a condition, which must not concern the numbers. Quick if there are none."""
    return list(filter(condition, message.ports)) if any(map(condition, first_ports(message))) else []


def host_mode_ports(message: PortList) -> list[PortConfig]:
    return ports_where(message, lambda port: port.publish_mode == PortConfig.PUBLISH_MODE_HOST)


def ports_at(ranges: Iterable[PortRange], numbers: Set[int]) -> Iterator[PortConfig]:
    """Yield the ports that are published at one of these numbers."""
    for ports in ranges:
        published = ports.published
        for number in published if ports.length <= len(numbers) else sorted(numbers):
            if number in numbers and number in published:
                yield ports.port(number - published.start)


def has_repeated_port(ranges: Iterable[PortRange]) -> bool:
    """Whether two ports have the same mode, protocol and published port."""
    ends: dict[tuple[int, int], int] = {}
    for ports in sorted(ranges, key=lambda ports: ports.first.published_port):
        kind = ports.first.publish_mode, ports.first.protocol
        if ports.published.start < ends.get(kind, 0):
            return True
        ends[kind] = ports.published.stop
    return False


@lru_cache(maxsize=32)
def _fold(parse: Callable[[bytes], PortList], data: bytes) -> Sequence[PortRange]:
    # A range's ports need not be neighbours in the list: a stack sorts by number, which interleaves TCP and UDP.
    ports = parse(data).ports
    alike: dict[tuple[bytes, int | None], list[tuple[int, int]]] = {}
    for index, port in enumerate(parse(data).ports):
        number = port.published_port
        offset = port.target_port - number if number else None
        port.published_port = port.target_port = 0
        alike.setdefault((port.SerializeToString(), offset), []).append((number, index))
    lengths: dict[int, int] = {}
    for members in alike.values():
        first = following = -1
        for number, index in sorted(members):
            if number != following:
                first = index
            lengths[first], following = lengths.get(first, 0) + 1, number + 1
    # Without the copy, a port would keep the whole list in memory.
    return tuple(PortRange(copy.deepcopy(ports[index]), lengths[index]) for index in sorted(lengths))
