"""Prepares a new network with IPv6 for nodes whose MTU leaves less than the 1280 bytes that IPv6 needs. Pure.

Such nodes must fragment the outer packets. Linux does that for VXLAN over IPv4 and for WireGuard, but not for VXLAN
over IPv6. If the nodes' data path uses IPv6, the network is therefore made an encrypted one, which uses WireGuard.
"""

from collections.abc import Collection

from flota.specs.networks.network_options import ENCRYPTED_OPTION, is_in_lan
from flota.specs.networks.node_reach import data_path_of, has_tunnels, is_plain
from flota.v1.objects_pb2 import Cluster, Network, Node

# The smallest MTUs at which VXLAN over IPv6 carries 1280 bytes: directly, and through the tunnels between nodes.
DIRECT_MTU, TUNNELLED_MTU = 1350, 1440


def keep_ipv6(network: Network, cluster: Cluster, nodes: Collection[Node]) -> None:
    """Set up `network` to keep IPv6 at a small MTU."""
    if not network.spec.ipv6_enabled or is_in_lan(network.spec):
        return
    network.keeps_ipv6 = True
    mtus = [node.description.reach.mtu for node in nodes if ":" in data_path_of(node)]
    smallest = min(filter(None, mtus), default=TUNNELLED_MTU)
    policy = cluster.spec.node_tunnels
    if smallest < DIRECT_MTU or (
        smallest < TUNNELLED_MTU and has_tunnels(policy) and not all(is_plain(node, policy) for node in nodes)
    ):
        network.spec.driver.options.setdefault(ENCRYPTED_OPTION, "")
