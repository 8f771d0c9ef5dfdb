"""Finds the ports that the node's firewalls deny. The result is only reported: admission.py lets the kernel decide.

Blocking: call it in the node's namespace.
"""

import socket
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial, reduce
from ipaddress import ip_address
from operator import and_, or_
from typing import NamedTuple

from flota.overlay.addresses import UPLINK_PREFIX, version_of
from flota.overlay.firewall.closed_ports import Chains, Packet, closed_ports, iptables_chains, nftables_chains, ranges
from flota.overlay.firewall.dropping_chains import Json
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink import RouteSocket
from flota.specs.networks.node_ports import TCP, UDP
from flota.v1.objects_pb2 import BypassedPorts

_MAX_ADDRESSES = _MAX_INTERFACES = 4
# The interfaces of flota and of Docker, which have no outside clients.
_INNER = (UPLINK_PREFIX, "docker", "br-")
_UFW_RULES = "ufw-user-input"


class Denial(NamedTuple):
    """The ports of one protocol that one chain denies, as sets of closed_ports.py."""

    # The fields that all reported ranges share.
    common: BypassedPorts
    ports: int
    # Those that no rule may open for some clients, and those that forward rules close too.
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
    """Evaluate these listings, by program, and the other tables of nftables, for a client behind `interface`.

    Raises KernelRefused, ValueError.
    """
    outer = _outer_addresses()
    others = sorted(set(outer.values()) - {interface})[:_MAX_INTERFACES]
    firewalls = {version: _Firewalls(iptables, version) for version in sorted({4, *map(version_of, outer)})}
    shared = partial(BypassedPorts, interface=interface, addresses=ipv4_addresses(interface))
    found = []
    for protocol, name in ((TCP, "tcp"), (UDP, "udp")):
        verdicts = {version: one.verdicts(name, interface or "unknown", others) for version, one in firewalls.items()}
        in_all_versions = reduce(and_, (_union(one.closed) for one in verdicts.values()))
        # A chain that serves both IP versions gets one report.
        groups = [(0, in_all_versions, list(verdicts.values()))]
        groups += ((version, ~in_all_versions, [one]) for version, one in verdicts.items())
        for version, among, group in groups:
            for_all = reduce(and_, (one.for_all for one in group))
            forward = reduce(and_, (one.forward for one in group))
            for key in sorted({key for one in group for key in one.closed}):
                if ports := among & reduce(or_, (one.closed.get(key, 0) for one in group)):
                    common = shared(firewall=key[0], place=key[1], protocol=protocol, only_ip_version=version)
                    found.append(Denial(common, ports, for_all, forward))
    return found


def _union(closed: Mapping[tuple[str, str], int]) -> int:
    return reduce(or_, closed.values(), 0)


def _outer_addresses() -> dict[str, str]:
    """Return the addresses at which outside clients may reach the node, each with its interface."""
    names = {index: name for index, name in socket.if_nameindex() if name != "lo" and not name.startswith(_INNER)}
    with RouteSocket() as routes:
        holders = routes.holders()
    return {at: names[index] for at, index in holders.items() if index in names and not ip_address(at).is_link_local}


def ipv4_addresses(interface: str) -> list[str]:
    """Return the first few IPv4 addresses of an interface; none if it is missing. Raises KernelRefused."""
    try:
        index = socket.if_nametoindex(interface)
    except OSError:
        return []
    with RouteSocket() as routes:
        return [address for address in routes.addresses(index) if ":" not in address][:_MAX_ADDRESSES]


class _Verdicts(NamedTuple):
    """The closed ports of each input chain, and the sets of `Denial`, for one protocol and IP version."""

    closed: dict[tuple[str, str], int]
    for_all: int
    forward: int


class _Firewalls:
    """The node's firewalls for one IP version."""

    def __init__(self, iptables: Mapping[str, str], version: int) -> None:
        family = "ip" if version == 4 else "ip6"
        self._version = version
        self._iptables = {program: text for program, text in iptables.items() if program.startswith(f"{family}tables")}
        self._chains = [item["chain"] for item in libnftables.listed("chains") if _is_foreign_chain(item, family)]
        self._listed = cache(_listed)

    def verdicts(self, protocol: str, interface: str, others: Sequence[str]) -> _Verdicts:
        def packet(on: str, **more: str) -> Packet:
            fields = dict.fromkeys(("l4proto", "protocol", "nexthdr"), protocol) | {"iifname": on, "iif": on}
            return fields | {"nfproto": f"ipv{self._version}", "state": "new", "status": "none", "oifname": ""} | more

        closed = self._closed("input", packet(interface))
        if not _union(closed):
            return _Verdicts({}, 0, 0)
        for_all = reduce(and_, (_union(self._closed("input", packet(on, client="any"))) for on in (interface, *others)))
        forward = _union(self._closed("forward", packet(interface, status="dnat", oifname=f"{UPLINK_PREFIX}0")))
        return _Verdicts(closed, for_all, forward)

    def _closed(self, hook: str, packet: Packet) -> dict[tuple[str, str], int]:
        """Return the closed ports of each chain at a hook, by the firewall and the place for a rule."""
        found: dict[tuple[str, str], int] = {}
        for program, listing in self._iptables.items():
            chains = iptables_chains(listing, packet)
            ports = closed_ports(chains, hook.upper(), "drop" if f"-P {hook.upper()} DROP" in listing else "accept")
            rules = _UFW_RULES if self._version == 4 else "ufw6-user-input"
            if f"-N {rules}" in listing:
                by_rule = ports & closed_ports(chains, rules, "accept")
                found |= {("ufw", _UFW_RULES): by_rule, ("ufw", ""): ports & ~by_rule}
            else:
                found["iptables", program] = ports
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


def _is_foreign_chain(item: Json, family: str) -> bool:
    """Whether the item is a chain for this family's packets that belongs to neither flota nor iptables."""
    chain = item.get("chain", {})
    if chain.get("family") not in (family, "inet") or chain["table"].startswith("flota"):
        return False
    return chain["family"] == "inet" or chain["name"] not in ("INPUT", "FORWARD")
