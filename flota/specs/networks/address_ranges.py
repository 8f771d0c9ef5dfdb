"""Address ranges in which a node has addresses or routes, and the choice of subnets that avoid them. Pure."""

from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

from flota.v1.objects_pb2 import Node

type Range = IPv4Network | IPv6Network

# A node with more ranges merges them into wider ones before it reports them.
MAX_RANGES = 256
# Shorter prefixes effectively are default routes: VPNs add 0.0.0.0/1 and 128.0.0.0/1, or 2000::/3.
_SHORTEST = 7


def parsed(texts: Iterable[str]) -> list[Range]:
    """Parse the ranges and single addresses that a subnet could collide with. Other strings are skipped."""
    return [one for one in map(_parse, texts) if one is not None]


@lru_cache(maxsize=8192)
def _parse(text: str) -> Range | None:
    with suppress(ValueError):
        one = ip_network(text, strict=False)
        if one.prefixlen >= _SHORTEST and not (one.is_loopback or one.is_link_local or one.is_multicast):
            return one
    return None


def collapsed(ranges: Iterable[Range]) -> list[Range]:
    """The same addresses in the fewest ranges, sorted, IPv4 first."""
    unique = set(ranges)
    return [
        *collapse_addresses(one for one in unique if isinstance(one, IPv4Network)),
        *collapse_addresses(one for one in unique if isinstance(one, IPv6Network)),
    ]


def reported(texts: Iterable[str]) -> list[str]:
    """Summarize the ranges for the managers as at most MAX_RANGES that cover all of them."""
    ranges = collapsed(parsed(texts))
    while len(ranges) > MAX_RANGES:
        most = {one.version: 0 for one in ranges}
        for one in ranges:
            most[one.version] += 1
        version = max(most, key=most.__getitem__)
        length = max(one.prefixlen for one in ranges if one.version == version)
        ranges = collapsed(
            one.supernet() if (one.version, one.prefixlen) == (version, length) else one for one in ranges
        )
    return list(map(str, ranges))


def ranges_of(node: Node) -> list[Range]:
    """Return a node's ranges plus its address, which behind NAT is on no interface."""
    description = node.description
    return parsed(
        (*description.address_ranges, *description.subnets, description.data_path_address, node.status.address)
    )


def first_free(pools: Iterable[Range], length: int, taken: Iterable[Range]) -> Range | None:
    """The first subnet with this prefix length in the pools that overlaps nothing of `taken`."""
    spans = sorted((one.version, int(one[0]), int(one[-1])) for one in taken)
    for pool in pools:
        if pool.prefixlen > length:
            continue
        size, start = 1 << (pool.max_prefixlen - length), int(pool[0])
        for version, first, last in spans:
            if version == pool.version and first < start + size and last >= start:
                start = (last // size + 1) * size
        if start <= int(pool[-1]):
            return type(pool)((start, length))
    return None
