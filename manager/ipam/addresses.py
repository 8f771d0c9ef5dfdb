"""Allocation pools for subnet addresses, identifiers and ports. In memory only.

The search for a free number starts after the last allocated one and wraps around. A released number is thus reused as
late as possible, so that caches which still map it to its previous owner can expire.
"""

import ipaddress
from collections.abc import Iterable


class Exhausted(Exception):
    """The pool is exhausted; the message says which."""


class Taken(Exception):
    """The requested number is in use, or not in the pool."""


class Numbers:
    """Integers from `first` to `last`, both included."""

    def __init__(self, first: int, last: int, what: str) -> None:
        self._first = first
        self._last = last
        self._what = what
        self._next = first
        self._taken: set[int] = set()

    def give(self) -> int:
        """Allocate a free number. Raises Exhausted."""
        size = self._last - self._first + 1
        if len(self._taken) >= size:
            raise Exhausted(f"no free {self._what} (all {size:,} are in use)")
        number = self._next
        while number in self._taken:
            number = number + 1 if number < self._last else self._first
        self.take(number)
        return number

    def take(self, number: int) -> None:
        """Allocate this number. Raises Taken."""
        if not self._first <= number <= self._last or number in self._taken:
            raise Taken(f"{self._what} {number} is in use or out of range")
        self._taken.add(number)
        self._next = number + 1 if number < self._last else self._first

    def begin_at(self, number: int) -> None:
        """Start the next search for a free number at `number`."""
        self._next = number

    def free(self, number: int) -> None:
        """Release a number."""
        self._taken.discard(number)

    def __contains__(self, number: int) -> bool:
        return number in self._taken

    def __len__(self) -> int:
        return len(self._taken)


class Subnet:
    """The addresses of one IPv4 or IPv6 subnet. Network, broadcast and gateway addresses are never allocated."""

    def __init__(
        self, subnet: str, gateway: str = "", range: str = "", reserved: Iterable[str] = (), network: str = ""
    ) -> None:
        self.network = ipaddress.ip_network(subnet)
        first, last = int(self.network.network_address), int(self.network.broadcast_address)
        if self.network.prefixlen < self.network.max_prefixlen - 1:
            first, last = first + 1, last - 1
        self._address = ipaddress.IPv4Address if self.network.version == 4 else ipaddress.IPv6Address
        self.gateway = ipaddress.ip_address(gateway) if gateway else self._address(first)
        self._first, self._last = first, last
        part = ipaddress.ip_network(range) if range else self.network
        low, high = max(first, int(part.network_address)), min(last, int(part.broadcast_address))
        self._free = Numbers(low, high, f"address in {subnet}" + (f" of network {network}" if network else ""))
        # Explicitly requested addresses outside the range for automatic allocation.
        self._outside: set[int] = set()
        for address in (self.gateway, *map(ipaddress.ip_address, reserved)):
            if low <= int(address) <= high and int(address) not in self._free:
                self._free.take(int(address))
        self._free.begin_at(low)

    def give(self) -> str:
        """Allocate a free address and return it with its prefix length: "10.0.1.5/24". Raises Exhausted."""
        return f"{self._address(self._free.give())}/{self.network.prefixlen}"

    def take(self, address: str) -> str:
        """Allocate this address, given with or without prefix length. Raises Taken."""
        wanted = ipaddress.ip_address(address.partition("/")[0])
        number = int(wanted)
        if not self._first <= number <= self._last:
            raise Taken(f"address {wanted} is not one of {self.network}")
        try:
            self._free.take(number)
        except Taken:
            if number in self._free or number in self._outside:
                raise Taken(f"address {wanted} is in use") from None
            self._outside.add(number)
        return f"{wanted}/{self.network.prefixlen}"

    def free(self, address: str) -> None:
        """Release an address."""
        number = int(ipaddress.ip_address(address.partition("/")[0]))
        self._free.free(number)
        self._outside.discard(number)
