"""The underlay network, and the MTU, IP versions and gateways that a network gets on this node. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from flota.overlay.addresses import Interface, interface, mtu_over, node_mac, version_of
from flota.overlay.desired.tunnel_keys import PREFIX, SMALLEST_MTU_IPV6, tunnel_mtu
from flota.specs.networks.network_options import MTU_OPTION, is_encrypted, is_in_lan, is_local
from flota.v1.objects_pb2 import Network

_SMALLEST_MTU = 576
_LOCAL_MTU = 1500


@dataclass
class Underlay:
    """The node's namespace, VXLAN address and port, MTU between nodes in bytes, and IPv6 support.

    All parts of a Network share one object, because the endpoint changes when the node joins a cluster or gets another
    address.
    """

    home: int
    address: str
    port: int
    mtu: int
    has_ipv6: bool = True
    # Whether `address` is behind a 1:1 NAT, so that no interface has it.
    is_translated: bool = False
    # Whether the kernel can check the source addresses of tasks (firewall/source_guard.py).
    checks_sources: bool = True
    # For tunnels between nodes (wan/). `ways` maps node IDs to tunnel addresses, and is replaced, never mutated.
    # `wan_mtu` is the tunnels' MTU, or 0 without tunnels. `alias` is this node's tunnel address if that is its VTEP.
    ways: Mapping[str, str] = field(default_factory=dict)
    wan_mtu: int = 0
    alias: str = ""
    # See WanNode.neighbour.
    is_neighbour: bool = False
    # Real addresses of other nodes that fall within the tunnels' address range. None until the first full assignment.
    lookalikes: frozenset[str] | None = None
    # See NetworkPeer.node_mac_suffix.
    mac_suffix: int = 0

    @property
    def vtep(self) -> str:
        """The address that other nodes derive this node's MAC from."""
        return self.alias or self.address

    @property
    def mac(self) -> str:
        """The MAC of this node's bridge on every network."""
        return node_mac(self.vtep, self.mac_suffix)

    @property
    def path_mtu(self) -> int:
        """The largest packet that reaches every other node."""
        return min(self.mtu, self.wan_mtu or self.mtu)

    @property
    def source(self) -> str:
        """The address to bind sockets and VXLAN devices to: the node's address, or the wildcard behind a 1:1 NAT."""
        if not self.is_translated:
            return self.address
        return "0.0.0.0" if version_of(self.address) == 4 else "::"


def network_mtu(network: Network, underlay: Underlay) -> int:
    """Return the MTU of a network's interfaces in bytes: the most that fits through VXLAN, or a smaller MTU option.

    A `keeps_ipv6` network gets at least the 1280 bytes that IPv6 needs, provided that the outer packets can be
    fragmented. VXLAN over IPv6 cannot be. A node-local network gets the node's MTU, up to Docker's 1500. A macvlan or
    ipvlan network gets the MTU from its options.
    """
    if is_in_lan(network.spec):
        return int(network.spec.driver.options.get(MTU_OPTION, _LOCAL_MTU))
    largest = min(underlay.mtu, _LOCAL_MTU) if is_local(network.spec) else _max_payload(network, underlay)
    if network.keeps_ipv6 and underlay.has_ipv6 and (is_encrypted(network.spec) or version_of(underlay.address) == 4):
        largest = max(largest, SMALLEST_MTU_IPV6)
    asked = network.spec.driver.options.get(MTU_OPTION, "")
    if asked.isdigit() and _SMALLEST_MTU <= int(asked) < largest:
        return int(asked)
    return largest


def unfragmented_mtu(network: Network, underlay: Underlay) -> int:
    """The largest packet of a network that crosses the underlay in one piece."""
    mtu = network_mtu(network, underlay)
    return min(mtu, _max_payload(network, underlay)) if network.keeps_ipv6 else mtu


def _max_payload(network: Network, underlay: Underlay) -> int:
    if is_encrypted(network.spec):
        return mtu_over(tunnel_mtu(underlay.path_mtu, version_of(underlay.address)), PREFIX)
    return mtu_over(underlay.path_mtu, underlay.address)


def versions(network: Network, underlay: Underlay) -> tuple[int, ...]:
    """Return a network's IP versions on this node. IPv6 is omitted if the MTU is too small for it."""
    fits = network_mtu(network, underlay) >= SMALLEST_MTU_IPV6
    return (4, 6) if network.spec.ipv6_enabled and underlay.has_ipv6 and fits else (4,)


def gateways(network: Network) -> list[Interface]:
    """Gateways with prefix length, for every subnet that names one."""
    found = []
    for ipam in network.ipam:
        if ipam.gateway and ipam.subnet:
            length = ipam.subnet.rpartition("/")[2]
            bare = ipam.gateway.partition("/")[0]
            found.append(interface("network.ipam.gateway", f"{bare}/{length}"))
    return found


def other_subnets(network: Network, addresses: Iterable[Interface]) -> list[tuple[str, str]]:
    """Return (subnet, source address) for the on-link routes that a task with `addresses` needs.

    They cover the network's subnets that contain none of `addresses`, and the parts of retired subnets still in use.
    """
    found = []
    for ipam in network.ipam:
        subnet = interface("network.ipam.subnet", ipam.subnet).network
        same = [address for address in addresses if address.version == subnet.version]
        if same and not any(address.ip in subnet for address in same):
            found.append((str(subnet), str(same[0].ip)))
    source = next((str(address.ip) for address in addresses if address.version == 4), "")
    return found + [(prefix, source) for prefix in network.retired.in_use if source]
