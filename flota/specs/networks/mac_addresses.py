"""MAC addresses, derived from IP addresses, so that every node computes the same one."""

import ipaddress
from functools import lru_cache

from flota.specs.networks.packed_addresses import packed_address


@lru_cache(maxsize=65536)
def mac_of(address: str) -> str:
    """MAC of a task's interface: 02:42 and the IPv4 address, or a digest of an IPv6 one. Raises ValueError."""
    return mac_text(b"\x02\x42" + four_bytes(address.partition("/")[0]))


def four_bytes(address: str | ipaddress.IPv4Address | ipaddress.IPv6Address) -> bytes:
    """An IPv4 address, or a digest of an IPv6 one. Raises ValueError."""
    packed = packed_address(address) if isinstance(address, str) else address.packed
    if len(packed) == 4:
        return packed
    folded = bytearray(4)
    for position, byte in enumerate(packed):
        # Rotating multiply-and-add: neighbours in a subnet differ in the last bytes, which must not cancel out.
        folded[position % 4] = (folded[position % 4] * 31 + byte) & 0xFF
    return bytes(folded)


def mac_text(packed: bytes) -> str:
    """Format six bytes as colon-separated hex."""
    return packed.hex(":")
