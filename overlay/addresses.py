"""Derived names and addresses: MACs, interface names, link addresses of a network's uplink.

All of them are computed, so every node gets the same result without communication.
"""

import ipaddress
from collections.abc import Container
from functools import lru_cache
from pathlib import Path

from flota.overlay.errors import BadAddress
from flota.specs.networks.mac_addresses import four_bytes, mac_text

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface

# VXLAN's overhead per packet by IP version, in bytes. Includes the inner Ethernet header, but not the outer one.
VXLAN_OVERHEAD = {4: 50, 6: 70}
# A network's uplink is a /31 from this link-local range. The range is never routed, and does not contain the cloud
# metadata address 169.254.169.254.
UPLINK_RANGE = "169.254.192.0/18"
MAX_UPLINKS = 8192
UPLINK_PREFIX = "fl-"
# The IPv6 ranges for uplinks and for next hops. Both are unique local, next to WireGuard's range.
UPLINK_RANGE_IPV6, HOP_RANGE_IPV6 = "fd7a:f108::/64", "fd7a:f108:0:1::/64"
# The source address of programs in the ingress network's namespace. Unlike a gateway address, it never changes.
INNER_ADDRESS = "169.254.191.1"
NODE_MAC_PREFIX = b"\x02\x66"
# The ID and subnet of the network in tasks/egress.py. No other network has such a short ID.
EGRESS_ID, EGRESS_RANGE = "egress6", "fd7a:f108:0:2::/64"


@lru_cache(maxsize=4096)
def interface(field: str, value: str) -> Interface:
    """Parse "10.0.1.5/24". Raises BadAddress, with `field` in the message."""
    try:
        return ipaddress.ip_interface(value)
    except ValueError:
        raise BadAddress(field, value, "an address with a prefix length, such as 10.0.1.5/24") from None


@lru_cache(maxsize=8192)
def node_mac(vtep: str, suffix: int = 0) -> str:
    """Return a node's MAC address, which is the same on every network.

    It is 02:66 followed by the `suffix` that the managers assigned, or else by four bytes of the VTEP address.
    """
    return mac_text(NODE_MAC_PREFIX + (suffix.to_bytes(4, "big") if suffix else four_bytes(vtep)))


def version_of(address: str) -> int:
    """Return the address's IP version: 4 or 6."""
    return 6 if ":" in address else 4


def mtu_over(underlay: int, vtep: str) -> int:
    """Return the overlay MTU for an underlay whose MTU is `underlay`."""
    return underlay - VXLAN_OVERHEAD[version_of(vtep)]


def uplink_name(network_id: str) -> str:
    """Return the name of a network's uplink interface in the node's namespace (at most 15 characters)."""
    return f"{UPLINK_PREFIX}{network_id[:12]}"


def uplink_index(vni: int, taken: Container[int]) -> int:
    """Return a free index for a network's uplink: the VNI modulo MAX_UPLINKS, or else the next free index."""
    for step in range(MAX_UPLINKS):
        index = (vni + step) % MAX_UPLINKS
        if index not in taken:
            return index
    raise BadAddress("network", str(vni), f"possible: this node already has {MAX_UPLINKS} networks")


def uplink_addresses(index: int, version: int = 4) -> tuple[str, str]:
    """Return the addresses (node's end, network's end) of uplink `index`. They form a /31, or a /127 for IPv6."""
    first = ipaddress.ip_network(UPLINK_RANGE if version == 4 else UPLINK_RANGE_IPV6)[2 * index]
    return str(first), str(first + 1)


def uplink_number(address: str) -> int:
    """The number of the uplink that has the IPv4 `address` at one of its ends."""
    return (int(ipaddress.IPv4Address(address)) - int(ipaddress.IPv4Network(UPLINK_RANGE)[0])) // 2


def port_name(task_id: str) -> str:
    """Name of a task's bridge port within its network's namespace."""
    return f"t{task_id[:14]}"


@lru_cache(maxsize=4096)
def task_namespace(run_directory: Path, task_id: str) -> Path:
    return run_directory.joinpath("netns", task_id)


def network_namespace(run_directory: Path, network_id: str) -> Path:
    """Return the path of a network's namespace. It cannot collide with a task's, because IDs contain no hyphen."""
    return run_directory / "netns" / f"net-{network_id}"
