"""Finds the ports that the node's firewalls deny. The result is only reported: admission.py lets the kernel decide.

For each protocol and IP version, this module imagines the first packet of a client, and has closed_ports.py evaluate
every foreign chain for it. That answers three questions:

1. Which ports does each input chain close for a client that no rule names? A report names that chain. A chain for
   outgoing packets counts too if it drops the packet's copy (admission.py).
2. Which ports are closed for every client, on every outer interface? The others admit some clients.
3. Which ports do the forward chains close? Those stay closed even if they bypass the input chains.

Blocking: call it in the node's namespace.
"""

import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from ipaddress import ip_address
from typing import NamedTuple

from flota.overlay.addresses import UPLINK_PREFIX, version_of
from flota.overlay.firewall.admission import NFTABLES_COPIES, makes_copies
from flota.overlay.firewall.closed_ports import Chains, Packet, closed_ports, iptables_chains, nftables_chains
from flota.overlay.firewall.dropping_chains import Json
from flota.overlay.firewall.port_set import NO_PORTS, PortSet, intersection, union
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.netlink import RouteSocket
from flota.specs.networks.node_ports import TCP, UDP
from flota.v1.objects_pb2 import BypassedPorts

_MAX_ADDRESSES = 4
# Each further interface costs another evaluation of all input chains.
_MAX_OTHER_INTERFACES = 4
# The interfaces of flota and of Docker, which have no outside clients.
_INNER = (UPLINK_PREFIX, "docker", "br-")
# The chains that hold the rules of `ufw allow` and `ufw deny`, by IP version.
_UFW_RULES = {4: "ufw-user-input", 6: "ufw6-user-input"}
# What a postrouting chain must accept: the copies, and the clients' packets on their way to the tasks.
_FROM_CLIENTS = f'oifname {{ lo, "{UPLINK_PREFIX}*" }} fib saddr type != local'
# The value of `only_ip_version` for a port that is closed in each of the node's IP versions.
_EVERY_VERSION = 0


class Denial(NamedTuple):
    """The ports of one protocol that one chain denies."""

    # The fields that all reported ranges share.
    common: BypassedPorts
    ports: PortSet
    # The answers to questions 2 and 3, which cover all chains.
    closed_to_everyone: PortSet
    closed_when_forwarded: PortSet

    def reported(self, among: PortSet, container: str = "") -> Iterator[BypassedPorts]:
        """Yield the ranges of the denied ports that are in `among`."""
        denied = self.ports & among
        for admits_some, ports in ((False, denied & self.closed_to_everyone), (True, denied - self.closed_to_everyone)):
            for first, last in ports.ranges():
                report = BypassedPorts(first=first, last=last, admits_some=admits_some, container=container)
                report.MergeFrom(self.common)
                yield report


class _Origin(NamedTuple):
    """The firewall that closes a port, and the place for a rule that opens it, as in `BypassedPorts`."""

    firewall: str
    place: str
    is_outgoing: bool = False


@dataclass(frozen=True)
class _Closed:
    """The answers to the three questions, for one protocol."""

    by_origin: Mapping[_Origin, PortSet]
    to_everyone: PortSet
    when_forwarded: PortSet


def denied_ports(iptables: Mapping[str, str], interface: str) -> list[Denial]:
    """Evaluate these listings, by program, and the other tables of nftables, for a client behind `interface`.

    Raises KernelRefused, ValueError.
    """
    outer = _outer_addresses()
    other_interfaces = sorted(set(outer.values()) - {interface})[:_MAX_OTHER_INTERFACES]
    # Clients connect to these addresses.
    own = [address for address, holder in outer.items() if holder == interface]
    firewalls = {version: _Firewalls(iptables, version, own) for version in sorted({4, *map(version_of, outer)})}
    addresses = ipv4_addresses(interface)
    denials: list[Denial] = []
    for protocol, name in ((TCP, "tcp"), (UDP, "udp")):
        by_version = {
            version: one.evaluate(name, interface or "unknown", other_interfaces) for version, one in firewalls.items()
        }
        for version, closed in _factor_out_shared_ports(by_version).items():
            common = BypassedPorts(interface=interface, addresses=addresses, protocol=protocol, only_ip_version=version)
            denials += _denials(closed, common)
    return denials


def _factor_out_shared_ports(by_version: Mapping[int, _Closed]) -> dict[int, _Closed]:
    """Move the ports that every IP version closes to `_EVERY_VERSION`, so that a chain for both gets one report."""
    shared = intersection(union(closed.by_origin.values()) for closed in by_version.values())
    result = {_EVERY_VERSION: _merged(by_version.values(), shared)}
    for version, closed in by_version.items():
        rest = {origin: ports - shared for origin, ports in closed.by_origin.items()}
        result[version] = replace(closed, by_origin=rest)
    return result


def _merged(versions: Collection[_Closed], among: PortSet) -> _Closed:
    """Combine the answers of all IP versions about the ports in `among`."""
    by_origin: dict[_Origin, PortSet] = {}
    for closed in versions:
        for origin, ports in closed.by_origin.items():
            by_origin[origin] = by_origin.get(origin, NO_PORTS) | (ports & among)
    return _Closed(
        by_origin,
        to_everyone=intersection(closed.to_everyone for closed in versions),
        when_forwarded=intersection(closed.when_forwarded for closed in versions),
    )


def _denials(closed: _Closed, common: BypassedPorts) -> Iterator[Denial]:
    for origin in sorted(closed.by_origin):
        if ports := closed.by_origin[origin]:
            with_origin = BypassedPorts(firewall=origin.firewall, place=origin.place, is_outgoing=origin.is_outgoing)
            with_origin.MergeFrom(common)
            yield Denial(with_origin, ports, closed.to_everyone, closed.when_forwarded)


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


class _Firewalls:
    """The node's firewalls for one IP version."""

    def __init__(self, iptables: Mapping[str, str], version: int, addresses: Sequence[str]) -> None:
        family = "ip" if version == 4 else "ip6"
        self._version = version
        self._iptables = {program: text for program, text in iptables.items() if program.startswith(f"{family}tables")}
        self._chains = [item["chain"] for item in libnftables.listed("chains") if _is_foreign_chain(item, family)]
        self._outgoing = [chain for chain in self._chains if self._may_drop_copies(chain)]
        if self._outgoing and not makes_copies():
            self._outgoing = []
        self._address = next((address for address in addresses if version_of(address) == version), "")
        # The kernel lists each chain and set only once, for all packets.
        self._listed = cache(_listed)

    def evaluate(self, protocol: str, interface: str, other_interfaces: Sequence[str]) -> _Closed:
        """Answer the three questions."""
        packet = self._first_packet(protocol, interface)
        by_origin = self._not_admitted(packet)
        if not any(by_origin.values()):
            return _Closed({}, NO_PORTS, NO_PORTS)
        of_any_client = [
            self._first_packet(protocol, one) | {"client": "any"} for one in (interface, *other_interfaces)
        ]
        to_everyone = intersection(union(self._not_admitted(one).values()) for one in of_any_client)
        to_a_task = packet | {"status": "dnat", "oifname": f"{UPLINK_PREFIX}0"}
        when_forwarded = union(self._closed_at("forward", to_a_task).values())
        return _Closed(by_origin, to_everyone, when_forwarded)

    def _first_packet(self, protocol: str, interface: str) -> dict[str, str]:
        """Return the first packet of a connection to the node itself."""
        return {
            "nfproto": f"ipv{self._version}",
            "l4proto": protocol,
            "protocol": protocol,
            "nexthdr": protocol,
            "iifname": interface,
            "iif": interface,
            "oifname": "",
            "state": "new",
            "status": "none",
        }

    def _may_drop_copies(self, chain: Json) -> bool:
        """NAT chains skip untracked packets, and iptables' filter table has flota's exception.

        iptables' POSTROUTING is left out too, because iptables could not read its table with `_FROM_CLIENTS`.
        """
        if chain["family"] != "inet":
            is_listed = any(program.endswith("-nft") for program in self._iptables)
            place = chain["table"], chain["name"]
            if place == ("mangle", "POSTROUTING") or (place == ("filter", "OUTPUT") and is_listed):
                return False
        return chain.get("hook") in ("output", "postrouting") and chain["type"] != "nat"

    def _not_admitted(self, packet: Packet) -> dict[_Origin, PortSet]:
        """Return the ports for which each chain drops the packet or its copy."""
        found = self._closed_at("input", packet)
        copied = {**packet, "iifname": "", "iif": "", "oifname": "lo", "oif": "lo", "state": "untracked"}
        copied["daddr"] = self._address
        for chain in self._outgoing:
            family, table, name = chain["family"], chain["table"], chain["name"]
            chains = nftables_chains(partial(self._listed, family, table), copied)
            # The match is part of the place, so that the printed rule admits only clients.
            match = NFTABLES_COPIES if chain["hook"] == "output" else _FROM_CLIENTS
            origin = _Origin("nftables", f"{family} {table} {name} {match}", is_outgoing=True)
            found[origin] = closed_ports(chains, name, chain.get("policy", "accept"))
        return found

    def _closed_at(self, hook: str, packet: Packet) -> dict[_Origin, PortSet]:
        """Return the ports that each chain at this hook closes for the packet."""
        return dict(self._closed_by_iptables(hook.upper(), packet)) | dict(self._closed_by_nftables(hook, packet))

    def _closed_by_iptables(self, chain: str, packet: Packet) -> Iterator[tuple[_Origin, PortSet]]:
        ufw_rules = _UFW_RULES[self._version]
        for program, listing in self._iptables.items():
            chains = iptables_chains(listing, packet)
            ports = closed_ports(chains, chain, "drop" if f"-P {chain} DROP" in listing else "accept")
            if f"-N {ufw_rules}" not in listing:
                yield _Origin("iptables", program), ports
                continue
            # A new `ufw allow` must precede a rule that denies the port. One command serves both IP versions.
            denied_by_rule = ports & closed_ports(chains, ufw_rules, "accept")
            yield _Origin("ufw", _UFW_RULES[4]), denied_by_rule
            yield _Origin("ufw", ""), ports - denied_by_rule

    def _closed_by_nftables(self, hook: str, packet: Packet) -> Iterator[tuple[_Origin, PortSet]]:
        for chain in self._chains:
            if chain.get("hook") != hook:
                continue
            family, table, name = chain["family"], chain["table"], chain["name"]
            chains = nftables_chains(partial(self._listed, family, table), packet)
            if (table, name) == ("firewalld", "filter_INPUT"):
                origin = _Origin("firewalld", self._firewalld_zone(chains))
            else:
                origin = _Origin("nftables", f"{family} {table} {name}")
            yield origin, closed_ports(chains, name, chain.get("policy", "accept"))

    def _firewalld_zone(self, chains: Chains) -> str:
        """Return the zone to which firewalld sends the packet; empty if it is unknown."""
        existing = {chain["name"] for chain in self._chains if chain["table"] == "firewalld"}
        # Version 2 has renamed the chain that selects the zone.
        for selector in sorted(existing & {"filter_INPUT_ZONES", "filter_INPUT_POLICIES"}):
            for rule in chains(selector):
                is_zone = rule.target.startswith("filter_IN_") and not rule.target.startswith("filter_IN_policy_")
                if is_zone and rule.ports and rule.is_certain:
                    return rule.target.removeprefix("filter_IN_")
        return ""


def _listed(family: str, table: str, kind: str, name: str) -> Sequence[Json]:
    # Before nftables 1.1, listing a whole table that has a flag may crash.
    return libnftables.listed(f"{kind} {family} {table} {name}", with_elements=kind == "set")


def _is_foreign_chain(item: Json, family: str) -> bool:
    """Whether the item is a chain for this family's packets that is neither flota's nor iptables' INPUT or FORWARD."""
    chain = item.get("chain", {})
    if chain.get("family") not in (family, "inet") or chain["table"].startswith("flota"):
        return False
    return chain["family"] == "inet" or chain["name"] not in ("INPUT", "FORWARD")
