"""Finds the ports that the node's firewalls close, but that are open once they are published.

A firewall's port rules filter the input of the machine's own programs. Connections to published ports are forwarded,
and never pass those rules. Blocking: call it in the node's namespace.
"""

import socket
from collections.abc import Iterator, Sequence
from functools import cache, partial

from flota.model.networks.node_ports import MAX_BYPASSED_RANGES, TCP, UDP
from flota.overlay.addresses import UPLINK_PREFIX
from flota.overlay.firewall.closed_ports import Packet, closed_ports, iptables_chains, nftables_chains, ranges
from flota.overlay.firewall.dropping_chains import Json
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink import RouteSocket
from flota.v1.objects_pb2 import BypassedPorts

_MAX_ADDRESSES = 4


def bypassed_ports(iptables: Sequence[str], interface: str) -> list[BypassedPorts]:
    """Evaluate these IPv4 listings of iptables, and the other tables of nftables, for a client behind `interface`.

    Raises KernelRefused, ValueError.
    """
    firewalls = _Firewalls(iptables)
    closed_range = partial(BypassedPorts, interface=interface, addresses=ipv4_addresses(interface))
    found = []
    for protocol, name in ((TCP, "tcp"), (UDP, "udp")):
        packet = {"nfproto": "ipv4", "l4proto": name, "protocol": name, "state": "new"}
        packet |= dict.fromkeys(("iifname", "iif"), interface or "unknown")
        incoming = packet | {"status": "none", "oifname": ""}
        forwarded = packet | {"status": "dnat", "oifname": f"{UPLINK_PREFIX}0"}
        for firewall, ports in firewalls.closed("input", incoming):
            for _, covered in firewalls.closed("forward", forwarded) if ports else ():
                ports &= ~covered
            for listing in iptables:
                # `ufw route allow` opens a published port on purpose.
                ports &= closed_ports(iptables_chains(listing, forwarded), "ufw-user-forward", "drop")
            for first, last in ranges(ports):
                found.append(closed_range(firewall=firewall, protocol=protocol, first=first, last=last))
    return found[:MAX_BYPASSED_RANGES]


def ipv4_addresses(interface: str) -> list[str]:
    """Return the first few IPv4 addresses of an interface; none if it is missing. Raises KernelRefused."""
    try:
        index = socket.if_nametoindex(interface)
    except OSError:
        return []
    with RouteSocket() as routes:
        return [address for address in routes.addresses(index) if ":" not in address][:_MAX_ADDRESSES]


class _Firewalls:
    def __init__(self, iptables: Sequence[str]) -> None:
        self._iptables = iptables
        self._chains = [item["chain"] for item in libnftables.listed("chains") if _is_foreign_chain(item)]
        self._listed = cache(_listed)

    def closed(self, hook: str, packet: Packet) -> Iterator[tuple[str, int]]:
        """Yield the firewall and the closed ports of each chain at a hook."""
        for listing in self._iptables:
            policy = "drop" if f"-P {hook.upper()} DROP" in listing else "accept"
            firewall = "ufw" if "-N ufw-user-input" in listing else "iptables"
            yield firewall, closed_ports(iptables_chains(listing, packet), hook.upper(), policy)
        for chain in self._chains:
            if chain.get("hook") == hook:
                chains = nftables_chains(partial(self._listed, chain["family"], chain["table"]), packet)
                firewall = "firewalld" if chain["table"] == "firewalld" else "nftables"
                yield firewall, closed_ports(chains, chain["name"], chain.get("policy", "accept"))


def _listed(family: str, table: str, kind: str, name: str) -> Sequence[Json]:
    # Before nftables 1.1, listing a whole table that has a flag may crash.
    return libnftables.listed(f"{kind} {family} {table} {name}", with_elements=kind == "set")


def _is_foreign_chain(item: Json) -> bool:
    """Whether the item is a chain for IPv4 that belongs to neither flota nor iptables."""
    chain = item.get("chain", {})
    if chain.get("family") not in ("ip", "inet") or chain["table"].startswith("flota"):
        return False
    return chain["family"] != "ip" or chain["name"] not in ("INPUT", "FORWARD")
