"""Binds each bridge port of a network to the MAC and the addresses of its task.

Tasks have NET_RAW, and some have NET_ADMIN, so the rules live in the network's namespace, which no task can change. The
rules use the port's ingress hook, because the bridge learns MACs from link-local frames that never reach its own hooks.

A task with NET_ADMIN counts as a router, because an admin may have granted the capability for forwarding or for extra
addresses. A router may also send to other tasks from addresses that the network never assigns to a task.

Blocking: call SourceGuard's methods on the overlay's kernel thread, in the network's namespace.
"""

import errno
import re
import socket
from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from flota.overlay.addresses import NODE_MAC_PREFIX, port_name
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import libnftables, namespaces, nf_tables
from flota.overlay.kernel import nft_messages as nft
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.packed_addresses import packed_address
from flota.v1.objects_pb2 import Network

_NO_DETOUR = "flota-no-detour"
# Keep tasks from reaching each other through the gateway. Receivers treat frames with the gateway's MAC as traffic from
# published ports (policy/rules.py).
_NO_DETOUR_RULES = f"""
table inet {_NO_DETOUR} {{
    chain forward {{
        type filter hook forward priority filter; policy accept;
        iifname "br0" oifname "br0" drop
    }}
}}
"""


_IPV4, _IPV6, _ARP = (nft.link_field_is(12, bytes.fromhex(kind)) for kind in ("0800", "86dd", "0806"))
_ROUTER_ADVERTISEMENT, _NEIGHBOUR_ADVERTISEMENT, _REDIRECT = (
    _IPV6 + nft.transport_field_is(socket.IPPROTO_ICMPV6, 0, bytes([kind])) for kind in (134, 136, 137)
)
_ACCEPT, _DROP = nft.verdict(accept=True), nft.verdict(accept=False)


class _Port(NamedTuple):
    # The task's addresses, with prefix length.
    addresses: Sequence[str]
    is_router: bool


def is_supported(home: int) -> bool:
    """Whether the kernel has nftables' netdev family. The calling thread is in the namespace `home`."""
    try:
        with namespaces.unnamed(home):
            nf_tables.commit([nft.new_table(nft.NETDEV), nft.new_ingress_chain("lo")])
    except (KernelRefused, OSError) as error:
        # Any other failure may be temporary, and must not disable the checks.
        return error.errno not in (errno.EOPNOTSUPP, errno.EAFNOSUPPORT, errno.ENOENT)
    return True


class SourceGuard:
    """The rules of one network's namespace: a chain for each port, in the table `netdev flota`."""

    def __init__(self, *, supported: bool) -> None:
        """If the kernel lacks support (see `is_supported`), tasks run unchecked."""
        self._supported = supported
        self._ports: dict[str, _Port] = {}
        # The extra rules for routers, as of the last `repair`.
        self._routing: Sequence[bytes] = ()
        self._chains: set[str] = set()

    def expect(self, task_id: str, addresses: Sequence[str], *, is_router: bool) -> None:
        """Record a task that an earlier process attached. `repair` loads its rules if they are missing."""
        if self._supported:
            self._ports[port_name(task_id)] = _Port(addresses, is_router)

    def bind(self, task_id: str, addresses: Sequence[str], *, is_router: bool) -> None:
        """Load the rules of a new port. Raises KernelRefused."""
        if not self._supported:
            return
        name, port = port_name(task_id), _Port(addresses, is_router)
        if name in self._chains:
            _remove(name)
            self._chains.remove(name)
        self._load(name, port, self._routing)
        self._ports[name] = port

    def release(self, task_id: str) -> None:
        """Forget a port. `repair` removes its chain later, because each removal would delay the next task's start."""
        self._ports.pop(port_name(task_id), None)

    def repair(self, network: Network) -> None:
        """Load missing and outdated rules, and remove those of former ports. Raises KernelRefused."""
        tables = libnftables.load("list tables")
        listing = libnftables.load("list chains netdev") if "table netdev flota\n" in tables else ""
        own_table = listing.partition("table netdev flota {")[2].partition("\n}")[0]
        self._chains = set(re.findall(r"^\tchain (\S+) ", own_table, re.MULTILINE))
        routing = [] if network.spec.ingress else list(_router_rules(network))
        for name, one in self._ports.items():
            if name not in self._chains or (one.is_router and routing != self._routing):
                self._load(name, one, routing)
        self._routing = routing
        # The ingress network routes between nodes, and has its own isolation rules.
        if not network.spec.ingress and f"table inet {_NO_DETOUR}\n" not in tables:
            libnftables.load(_NO_DETOUR_RULES)
        for port in self._chains - self._ports.keys():
            _remove(port)
        self._chains = set(self._ports)

    def _load(self, name: str, port: _Port, routing: Sequence[bytes]) -> None:
        """Load a port's rules through netlink. libnftables would first read all rules, which slows task starts."""
        if name in self._chains:
            chain = [nft.flush_chain(nft.NETDEV, name)]
        else:
            chain = [nft.new_table(nft.NETDEV), nft.new_ingress_chain(name)]
        rules = [*_port_rules(port.addresses), *(routing if port.is_router else ())]
        nf_tables.commit(chain + [nft.new_rule(nft.NETDEV, name, rule) for rule in rules])
        self._chains.add(name)


def _remove(port: str) -> None:
    try:
        nf_tables.commit([nft.flush_chain(nft.NETDEV, port), nft.remove_chain(nft.NETDEV, port)])
    except KernelRefused as error:
        # Older kernels remove a chain together with its device.
        if error.errno != errno.ENOENT:
            raise


def _port_rules(addresses: Sequence[str]) -> list[bytes]:
    mac = bytes.fromhex(mac_of(addresses[0]).replace(":", ""))
    packed = [packed_address(address.partition("/")[0]) for address in addresses]
    ipv4, ipv6 = ([address for address in packed if len(address) == length] for length in (4, 16))
    rules = [nft.link_field_is(6, mac, equal=False) + _DROP]
    rules += [_IPV4 + nft.network_field_is(12, address) + _ACCEPT for address in ipv4]
    if ipv6:
        ipv6.append(_link_local(mac))
        for address in ipv6:
            target = nft.transport_field_is(socket.IPPROTO_ICMPV6, 8, address)
            rules.append(_NEIGHBOUR_ADVERTISEMENT + nft.network_field_is(8, address) + target + _ACCEPT)
        rules += [kind + _DROP for kind in (_ROUTER_ADVERTISEMENT, _NEIGHBOUR_ADVERTISEMENT, _REDIRECT)]
        rules += [_IPV6 + nft.network_field_is(8, address) + _ACCEPT for address in ipv6]
    # In an ARP packet, the sender's MAC and address are adjacent.
    rules += [_ARP + nft.network_field_is(8, mac + address) + _ACCEPT for address in ipv4]
    return rules


def _router_rules(network: Network) -> Iterator[bytes]:
    """Yield rules that accept auxiliary addresses and sources outside the network. They go after `_port_rules`."""
    auxiliary = [address for ipam in network.ipam for address in ipam.reserved.values()]
    subnets = [*(ipam.subnet for ipam in network.ipam), *network.retired.in_use, "fe80::/10"]
    yield from (match + _ACCEPT for match in _sent_from(auxiliary))
    yield from (match + _DROP for match in _sent_from(subnets))
    # The remaining packets have sources outside this network. Drop those sent to the gateway: they could impersonate a
    # machine or another network's task.
    yield nft.link_field_is(0, NODE_MAC_PREFIX) + _DROP
    yield from (kind + _ACCEPT for kind in (_IPV4, _ARP))
    if network.spec.ipv6_enabled:
        yield from (kind + _DROP for kind in (_ROUTER_ADVERTISEMENT, _NEIGHBOUR_ADVERTISEMENT, _REDIRECT))
        yield _IPV6 + _ACCEPT


def _sent_from(subnets: Sequence[str]) -> Iterator[bytes]:
    for subnet in (ip_network(one, strict=False) for one in sorted(subnets)):
        for kind, offset in ((_IPV4, 12), (_ARP, 14)) if subnet.version == 4 else ((_IPV6, 8),):
            yield kind + nft.network_field_within(offset, subnet[0].packed, subnet[-1].packed)


def _link_local(mac: bytes) -> bytes:
    """The address that the kernel derives from a MAC (RFC 4291, appendix A)."""
    return b"\xfe\x80" + bytes(6) + bytes([mac[0] ^ 2]) + mac[1:3] + b"\xff\xfe" + mac[3:]
