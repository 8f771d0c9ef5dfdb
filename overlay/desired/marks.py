"""Assigns a packet mark to each entry node, through which connections enter an ingress network. Pure.

A mark has three more uses: it is the number of the routing table for replies, its lower half is a conntrack zone, and
read as an IPv4 address it is the replies' next hop. Marks never leave the node, so each node chooses its own.

The preferred mark is the last four bytes of the other node's MAC. For an IPv6 node those bytes are arbitrary, and may
form an address that the kernel refuses as a next hop, such as a multicast address.
"""

from collections.abc import Iterable, Mapping, Set
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from flota.overlay.addresses import HOP_RANGE_IPV6, INNER_ADDRESS, UPLINK_RANGE

# Ranges that cannot be marks. The first also covers the kernel's own routing tables and the mark of
# firewall/ingress_isolation.py.
_NO_HOPS = ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.255.255.255", UPLINK_RANGE, INNER_ADDRESS)
_ZONES = 1 << 16
# The start of the fallback marks: reserved addresses (RFC 1112, section 4) above the tunnels' range.
_SPARE = int(IPv4Address("248.0.0.0"))
_HOPS_IPV6 = int(IPv6Address(HOP_RANGE_IPV6.partition("/")[0]))


def assign(macs: Set[str], known: Mapping[int, str], subnets: Iterable[str]) -> dict[int, str]:
    """Assign a mark to each node MAC, and return mark → MAC. No next hop may be in the network's IPv4 `subnets`.

    A node keeps its `known` mark if it is still valid, because open connections carry it.
    """
    spans = [(int(one[0]), int(one[-1])) for one in map(IPv4Network, (*_NO_HOPS, *subnets))]

    def is_valid(mark: int) -> bool:
        return not any(first <= mark <= last for first, last in spans)

    marks = {mac: mark for mark, mac in known.items() if mac in macs and is_valid(mark)}
    # Zone 0 is reserved for the connections that enter through this node.
    zones = {0, *map(zone_of, marks.values())}
    spare = (mark for mark in range(_SPARE, 1 << 32) if zone_of(mark) not in zones and is_valid(mark))
    for mac in sorted(macs - marks.keys()):
        preferred = int(mac.replace(":", "")[4:], 16)
        marks[mac] = preferred if zone_of(preferred) not in zones and is_valid(preferred) else next(spare)
        zones.add(zone_of(marks[mac]))
    return {mark: mac for mac, mark in marks.items()}


def zone_of(mark: int) -> int:
    return mark % _ZONES


def hop_of(mark: int, version: int = 4) -> str:
    """Return the next hop address that represents the marked node in the network's namespace."""
    # Avoid a link-local address, for which the kernel would send ICMP redirects to tasks.
    return str(IPv4Address(mark) if version == 4 else IPv6Address(_HOPS_IPV6 + mark))
