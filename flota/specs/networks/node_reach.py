"""How other nodes reach a node: in its private network, at a public address, or only through tunnels that it opens.

Follows from what the node reports (NodeReach) and the address at which managers see it. Pure.
"""

import hashlib
from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from flota.specs.networks.node_addresses import node_address
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeTunnels

# Maps another node's id and advertised address to the address at which this node reaches it.
type WayTo = Callable[[str, str], str]
# The UDP port of the tunnels between nodes. The two ports below it are for encrypted networks.
TUNNEL_PORT = 51822
# Matches the devices of those tunnels in an nftables rule.
TUNNEL_DEVICES = 'iifname "fl-wg_*"'
# The ranges of nodes' addresses inside the tunnels: reserved IPv4 (RFC 1112, section 4) and unique local IPv6. Some
# clouds use the reserved range, so only individual addresses are routed into tunnels.
TUNNEL_RANGES = {4: "240.0.0.0/6", 6: "fd7a:f109::/96"}
# All unique local addresses that flota uses for itself: within tunnels, on uplinks, as next hops.
OWN_RANGE_IPV6 = "fd7a:f100::/28"
# A second address of each node, which is never relayed.
PROBE_RANGE = "244.0.0.0/6"
MAX_UNREACHED = 20
# Ranges that are not routed on the Internet. Python's `is_private` also includes documentation ranges, which stand for
# public addresses.
_PRIVATE = tuple(
    map(
        ip_network,
        (
            *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16", "127.0.0.0/8"),
            *("192.0.0.0/24", "198.18.0.0/15", "240.0.0.0/4", "fc00::/7", "fe80::/10", "2001:2::/48", "::1/128"),
        ),
    )
)


@lru_cache(maxsize=65536)
def is_private(address: str) -> bool:
    """Whether the address is not routed on the Internet. Raises ValueError for an invalid address."""
    return any(ip_address(address) in network for network in _PRIVATE)


def has_tunnels(policy: NodeTunnels.ValueType) -> bool:
    """Whether the policy enables tunnels. An upgraded swarm must opt in: its firewalls and tasks expect plain VXLAN."""
    return requires_tunnels(policy) or policy == NodeTunnels.NODE_TUNNELS_OPTIONAL


def requires_tunnels(policy: NodeTunnels.ValueType) -> bool:
    """Whether two nodes whose tunnel fails exchange nothing, rather than plain VXLAN."""
    return policy in (NodeTunnels.NODE_TUNNELS_REQUIRED, NodeTunnels.NODE_TUNNELS_ALWAYS)


def is_plain(node: Node, policy: NodeTunnels.ValueType) -> bool:
    """Whether the node needs no tunnel to the other nodes for which this holds."""
    return policy != NodeTunnels.NODE_TUNNELS_ALWAYS and is_inside(node)


def is_tunnel_address(text: str) -> bool:
    """Whether the address is in the range that nodes use inside tunnels."""
    address = _parsed(text)
    return address is not None and _contains(TUNNEL_RANGES[address.version], address)


def is_lookalike(node_id: str, address: str) -> bool:
    """Whether a node's real IPv4 address happens to be in the tunnel address range."""
    return address.startswith("24") and is_tunnel_address(address) and address != tunnel_address_of(node_id)


def tunnel_address_of(node_id: str, version: int = 4) -> str:
    """Return a node's address inside tunnels. It is derived from the id, so every node computes the same one."""
    return _in_range(TUNNEL_RANGES[version], node_id)


def probe_address_of(node_id: str) -> str:
    """Return the node's probe address, which is reachable only through a direct tunnel, never through the relay."""
    return _in_range(PROBE_RANGE, node_id)


def share_an_address(node_id: str, other_id: str) -> bool:
    """Whether two nodes' tunnel addresses collide. Comparing probe addresses also covers the IPv4 tunnel addresses."""
    return any(_in_range(one, node_id) == _in_range(one, other_id) for one in (PROBE_RANGE, TUNNEL_RANGES[6]))


@lru_cache(maxsize=65536)
def _in_range(prefix: str, node_id: str) -> str:
    network = ip_network(prefix)
    digest = int.from_bytes(hashlib.sha256(node_id.encode()).digest()[:8], "big")
    return str(network[1 + digest % (network.num_addresses - 2)])


def as_advertised(node_id: str, address: str) -> str:
    """The WayTo of a node without tunnels."""
    return address


def data_path_of(node: Node) -> str:
    """The address that the node has advertised for overlay traffic, or else the one at which managers see it."""
    return node.description.data_path_address or node.status.address


def is_hidden(node: Node) -> bool:
    """Whether the node is behind a many-to-one NAT: managers see it at an address that is not its own."""
    reach, seen = node.description.reach, _parsed(node.status.address)
    own = _parsed(reach.local_address)
    if own is None or seen is None or reach.translated or not reach.leads_to_managers:
        return False
    if own == seen or own.version != seen.version or not is_private(str(own)) or node.HasField("manager_status"):
        return False
    # An address in the node's own subnet is not NAT: it is a second address, or a load balancer in front of the
    # managers.
    return not any(_contains(subnet, seen) for subnet in node.description.subnets)


def is_translated(node: Node) -> bool:
    """Whether the node is behind a 1:1 NAT, rather than waiting for its private interface to appear."""
    address = node_address(node.description.data_path_address)
    if not node.description.reach.translated or not address:
        return False
    return address == node.status.address or not is_private(address)


def is_inside(node: Node) -> bool:
    """Whether the node is in the managers' private network, where the others reach it at its own address."""
    address = node_address(data_path_of(node))
    return not address or (is_private(address) and not is_hidden(node) and not is_translated(node))


def open_address_of(node: Node) -> str:
    """Return the address at which nodes at other sites can open a tunnel to the node, or "" if they cannot."""
    if is_hidden(node):
        return ""
    if not is_inside(node):
        return node_address(data_path_of(node))
    # If the node is a manager, other sites already reach it at its manager address.
    return node_address(node.manager_status.address.rpartition(":")[0].strip("[]"))


def _parsed(text: str) -> IPv4Address | IPv6Address | None:
    return ip_address(address) if (address := node_address(text)) else None


def _contains(subnet: str, address: IPv4Address | IPv6Address) -> bool:
    try:
        return address in ip_network(subnet)
    except ValueError:
        return False
