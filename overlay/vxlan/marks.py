"""The marks of the nodes through which connections enter an ingress network. Pure.

A mark is also the number of the routing table for replies, its lower half is a conntrack zone, and read as an IPv4
address it is the next hop of those replies. Marks never leave the node, so each node chooses its own. It prefers the
last four bytes of the other node's MAC, as earlier releases do. For an IPv6 node those bytes are arbitrary: they may be
a multicast address, for example, and the kernel refuses that as a next hop.
"""

from collections.abc import Iterable, Mapping, Set
from ipaddress import IPv4Address, IPv4Network, IPv6Address

from flota.overlay.addresses import HOP_RANGE_IPV6, INNER_ADDRESS, UPLINK_RANGE

# The first range also has the kernel's own routing tables, and the mark of firewall/ingress_isolation.py.
_NO_HOPS = ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.255.255.255", UPLINK_RANGE, INNER_ADDRESS)
_ZONES = 1 << 16
# Reserved addresses (RFC 1112, section 4) above those within tunnels.
_SPARE = int(IPv4Address("248.0.0.0"))
_HOPS_IPV6 = int(IPv6Address(HOP_RANGE_IPV6.partition("/")[0]))


def assign(macs: Set[str], known: Mapping[int, str], subnets: Iterable[str]) -> dict[int, str]:
    """Mark → MAC, for each of the nodes' MACs. `subnets` are the network's IPv4 subnets, in which no next hop may be.

    A node keeps its `known` mark if that is valid, because open connections have it.
    """
    spans = [(int(one[0]), int(one[-1])) for one in map(IPv4Network, (*_NO_HOPS, *subnets))]

    def is_valid(mark: int) -> bool:
        return not any(first <= mark <= last for first, last in spans)

    marks = {mac: mark for mark, mac in known.items() if mac in macs and is_valid(mark)}
    # Zone 0 has the connections that enter through this node.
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
    """The address of an IP version under which the network's namespace knows the marked node as a next hop."""
    # Not link-local: the kernel would send tasks an ICMP redirect to it.
    return str(IPv4Address(mark) if version == 4 else IPv6Address(_HOPS_IPV6 + mark))
