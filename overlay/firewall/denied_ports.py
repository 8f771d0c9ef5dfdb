"""Finds the ports that the node's firewalls deny. The result is only reported: admission.py lets the kernel decide.

Blocking: call it in the node's namespace.
"""

import socket
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from flota.model.networks.node_ports import TCP, UDP
from flota.overlay.addresses import UPLINK_PREFIX
from flota.overlay.firewall.closed_ports import Chains, Packet, closed_ports, iptables_chains, nftables_chains, ranges
from flota.overlay.firewall.dropping_chains import Json
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink import RouteSocket
from flota.v1.objects_pb2 import BypassedPorts

_MAX_ADDRESSES = 4


class Denial(NamedTuple):
    """The ports of one protocol that one chain denies, as sets of closed_ports.py."""

    # The fields that all reported ranges share.
    common: BypassedPorts
    ports: int
    # Those that no rule may open by the client's address, and those that forward rules close too.
    for_all: int
    forward: int

    def reported(self, among: int, container: str = "") -> Iterator[BypassedPorts]:
        """Yield the ranges of the denied ports that are in the set `among`."""
        for admits_some, ports in ((False, self.for_all), (True, ~self.for_all)):
            for first, last in ranges(self.ports & ports & among):
                found = BypassedPorts(first=first, last=last, admits_some=admits_some, container=container)
                found.MergeFrom(self.common)
                yield found


def denied_ports(iptables: Mapping[str, str], interface: str) -> list[Denial]:
    """Evaluate these IPv4 listings, by program, and the other tables of nftables, for a client behind `interface`.

    Raises KernelRefused, ValueError.
    """
    firewalls = _Firewalls(iptables)
    shared = partial(BypassedPorts, interface=interface, addresses=ipv4_addresses(interface))
    found = []
    for protocol, name in ((TCP, "tcp"), (UDP, "udp")):
        packet = {"nfproto": "ipv4", "l4proto": name, "protocol": name, "state": "new"}
        packet |= dict.fromkeys(("iifname", "iif"), interface or "unknown")
        incoming = packet | {"status": "none", "oifname": ""}
        forwarded = packet | {"status": "dnat", "oifname": f"{UPLINK_PREFIX}0"}
        for_all = firewalls.closed("input", incoming | {"client": "any"})
        for (firewall, place), ports in firewalls.closed("input", incoming).items():
            if ports:
                forward = 0
                for covered in firewalls.closed("forward", forwarded).values():
                    forward |= covered
                common = shared(firewall=firewall, place=place, protocol=protocol)
                found.append(Denial(common, ports, for_all[firewall, place], forward))
    return found


def ipv4_addresses(interface: str) -> list[str]:
    """Return the first few IPv4 addresses of an interface; none if it is missing. Raises KernelRefused."""
    try:
        index = socket.if_nametoindex(interface)
    except OSError:
        return []
    with RouteSocket() as routes:
        return [address for address in routes.addresses(index) if ":" not in address][:_MAX_ADDRESSES]


class _Firewalls:
    def __init__(self, iptables: Mapping[str, str]) -> None:
        self._iptables = iptables
        self._chains = [item["chain"] for item in libnftables.listed("chains") if _is_foreign_chain(item)]
        self._listed = cache(_listed)

    def closed(self, hook: str, packet: Packet) -> dict[tuple[str, str], int]:
        """Return the closed ports of each chain at a hook, by the firewall and the place for a rule."""
        found = {}
        for program, listing in self._iptables.items():
            policy = "drop" if f"-P {hook.upper()} DROP" in listing else "accept"
            firewall = "ufw" if "-N ufw-user-input" in listing else "iptables"
            found[firewall, program] = closed_ports(iptables_chains(listing, packet), hook.upper(), policy)
        for chain in self._chains:
            if chain.get("hook") == hook:
                chains = nftables_chains(partial(self._listed, chain["family"], chain["table"]), packet)
                key = "nftables", f"{chain['family']} {chain['table']} {chain['name']}"
                if (chain["table"], chain["name"]) == ("firewalld", "filter_INPUT"):
                    key = "firewalld", self._zone(chains)
                found[key] = closed_ports(chains, chain["name"], chain.get("policy", "accept"))
        return found

    def _zone(self, chains: Chains) -> str:
        """Return firewalld's zone for the packet; empty if it is unknown. Version 2 has renamed the chain of zones."""
        existing = {chain["name"] for chain in self._chains if chain["table"] == "firewalld"}
        names = sorted(existing & {"filter_INPUT_ZONES", "filter_INPUT_POLICIES"})
        targets = (rule.target for name in names for rule in chains(name) if rule.ports and rule.is_certain)
        zones = (target.removeprefix("filter_IN_") for target in targets if target.startswith("filter_IN_"))
        return next((zone for zone in zones if not zone.startswith("policy_")), "")


def _listed(family: str, table: str, kind: str, name: str) -> Sequence[Json]:
    # Before nftables 1.1, listing a whole table that has a flag may crash.
    return libnftables.listed(f"{kind} {family} {table} {name}", with_elements=kind == "set")


def _is_foreign_chain(item: Json) -> bool:
    """Whether the item is a chain for IPv4 that belongs to neither flota nor iptables."""
    chain = item.get("chain", {})
    if chain.get("family") not in ("ip", "inet") or chain["table"].startswith("flota"):
        return False
    return chain["family"] != "ip" or chain["name"] not in ("INPUT", "FORWARD")
