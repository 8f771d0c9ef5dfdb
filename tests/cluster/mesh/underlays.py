"""Underlays for a lab of two nodes: IP versions, MTU, a VPN, and addresses that follow from a seed.

The lab's switch is also the rest of the world: the nodes' default router, a client, and a server. It forwards nothing.
"""

import subprocess
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from random import Random
from typing import NamedTuple

from flota.lab import machine, network
from flota.overlay.desired.tunnel_keys import OwnKeys, _base64
from flota.specs.networks.mac_addresses import four_bytes

NODES, WORLD = ("m1", "w1"), "world"
# Outside addresses that are reachable only through a default route.
OUTSIDE = {4: "198.51.100.80", 6: "2001:db8:ffff::80"}
_PRIVATE = {4: ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"), 6: ("fd00::/8",)}
_PUBLIC = {4: ("203.0.113.0/24",), 6: ("2001:db8::/33",)}
_VPN = {4: ("100.64.0.0/10",), 6: ("fd00::/8",)}
_LENGTH = {4: 24, 6: 64}
_VPN_OVERHEAD = 80


class Underlay(NamedTuple):
    """The nodes have addresses of these IP `versions`. With `vpn`, the swarm uses a WireGuard device of this `mtu`.

    With an odd `seed` the addresses on the cable are public, so without a VPN the nodes use tunnels of their own.
    """

    versions: tuple[int, ...]
    mtu: int
    vpn: bool
    seed: int

    def __str__(self) -> str:
        return f"ipv{'+'.join(map(str, self.versions))}-{self.mtu}-{'vpn' if self.vpn else 'cable'}-{self.seed}"


def _addresses(random: Random, ranges: tuple[str, ...]) -> dict[str, str]:
    """Return addresses for the nodes and the outside world, in a random subnet."""
    pool = ip_network(random.choice(ranges))
    subnet = ip_network((pool[random.randrange(pool.num_addresses)], _LENGTH[pool.version]), strict=False)
    while True:
        m1, w1, world = (subnet[random.randrange(1, subnet.num_addresses - 1)] for _ in range(3))
        if subnet.version == 6:
            # The worst case: both addresses fold to the same four bytes, which are not a valid IPv4 host address.
            w1 = m1 + (1 << 32) - 31
            folded = ip_address(four_bytes(m1))
            if four_bytes(m1) != four_bytes(w1) or not (folded.is_multicast or folded.is_loopback):
                continue
        if len({m1, w1, world}) == 3:
            return dict(zip((*NODES, WORLD), map(str, (m1, w1, world)), strict=True))


class Cabling:
    """`plug` replaces the lab's network.plug, so that a node gets its underlay at each boot, before its daemon."""

    def __init__(self, underlay: Underlay) -> None:
        random, self.underlay = Random(str(underlay)), underlay
        ranges = _PUBLIC if underlay.seed % 2 else _PRIVATE
        # IP version → machine → address.
        self.cable = {version: _addresses(random, ranges[version]) for version in underlay.versions}
        in_vpn = {version: _addresses(random, _VPN[version]) for version in underlay.versions}
        # The swarm uses the first version.
        self.advertised = (in_vpn if underlay.vpn else self.cable)[underlay.versions[0]]
        self._in_vpn = in_vpn
        self._keys = {node: OwnKeys.first(0).newest for node in NODES}
        self._plug: Callable[..., None] = network.plug

    def plug(self, switch: int, node: str, pid: int, address: str, site: None) -> None:
        self._plug(switch, node, pid, address, site)
        mtu = self.underlay.mtu + _VPN_OVERHEAD * self.underlay.vpn
        world = [f"link set dev {node} mtu {mtu}", f"link set dev switch mtu {mtu}"]
        own = ["address flush dev eth0 scope global", f"link set dev eth0 mtu {mtu}"]
        for version, addresses in self.cable.items():
            world += [_add(addresses[WORLD], "switch"), f"address replace {OUTSIDE[version]} dev lo"]
            own += [_add(addresses[node], "eth0"), f"route add default via {addresses[WORLD]}"]
        network.ip(world, switch)
        network.ip(own, pid)
        # VPNs route by packet marks, so the overlay's marks must not reach the node's routing rules.
        for version in self.cable:
            rule = ["ip", f"-{version}", "rule", "add", "not", "fwmark", "0/0xffffffff", "prohibit"]
            subprocess.run(machine.entering(pid, rule), check=True, timeout=60)
        if self.underlay.vpn:
            self._start_vpn(node, pid)

    def _start_vpn(self, node: str, pid: int) -> None:
        [other] = set(NODES) - {node}
        script = (
            "cat >/run/vpn.key && wireguard-go vpn0 >/dev/null 2>&1 && wg set vpn0 listen-port 41641"
            f" private-key /run/vpn.key peer {_base64(self._keys[other].public)} allowed-ips 0.0.0.0/0,::/0"
        )
        # Only one peer connects. Two handshakes that cross cancel each other, and WireGuard retries after 5 seconds.
        if node == "w1":
            script += f" endpoint {host(self.cable[self.underlay.versions[0]][other])}:41641 persistent-keepalive 1"
        key = _base64(self._keys[node].private)
        subprocess.run(machine.entering(pid, ["sh", "-c", script]), input=key, text=True, check=True, timeout=60)
        addresses = [_add(one[node], "vpn0") for one in self._in_vpn.values()]
        network.ip([f"link set dev vpn0 mtu {self.underlay.mtu} up", *addresses], pid)


def _add(address: str, device: str) -> str:
    version = ip_address(address).version
    return f"address replace {address}/{_LENGTH[version]} dev {device}{' nodad' * (version == 6)}"


def host(address: str) -> str:
    """Format an address as the host part of a URL."""
    return f"[{address}]" if ":" in address else address
