"""Finds the published ports that nodes' firewalls deny, by the nodes' reports, and says how to open them. Pure."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.enum_names import word
from flota.specs.networks.node_ports import TCP
from flota.specs.networks.port_conflicts import short_list
from flota.specs.networks.port_ranges import PortList, PortRange, port_ranges
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import BypassedPorts, Node
from flota.v1.types_pb2 import NodeState, PortConfig

type Report = tuple[Node, BypassedPorts]


class DeniedPorts(NamedTuple):
    """Consecutive published ports, with the reports of the nodes whose firewalls deny them."""

    protocol: PortConfig.Protocol.ValueType
    numbers: range
    reports: list[Report]

    @property
    def name(self) -> str:
        return self._written("-")

    @property
    def closed_text(self) -> str:
        states: dict[str, list[Report]] = {}
        for node, report in self.reports:
            states.setdefault(_state(report), []).append((node, report))
        texts = (f"{state} ({_firewalls(alike)})" for state, alike in sorted(states.items()))
        return f"port {self.name} {', and '.join(texts)}"

    @property
    def bypass_text(self) -> str:
        clients = " to IPv6 clients" if self.is_only_for_ipv6 else ""
        return f"port {self.name} bypasses the firewall ({_firewalls(self.reports)}), whose rules deny it{clients}"

    @property
    def is_only_for_ipv6(self) -> bool:
        """Whether IPv4 clients pass. By default, only they bypass the firewall with Docker."""
        return all(report.only_ip_version == 6 for _, report in self.reports)

    @property
    def remedy(self) -> str:
        """The commands that admit all clients, each with the nodes on which to run it."""
        nodes: dict[str, set[str]] = {}
        for node, report in self.reports:
            nodes.setdefault(self._command(report), set()).add(node_name(node))
        steps = (f"on {short_list(names)}: {command}" for command, names in sorted(nodes.items()))
        return f"to admit all clients, run {'; '.join(steps)}"

    def _span(self, dash: str) -> str:
        return f"{self.numbers[0]}{dash}{self.numbers[-1]}" if len(self.numbers) > 1 else str(self.numbers[0])

    def _written(self, dash: str) -> str:
        return f"{self._span(dash)}/{word(PortConfig.Protocol, self.protocol)}"

    def _command(self, report: BypassedPorts) -> str:
        protocol = word(PortConfig.Protocol, self.protocol)
        if report.firewall == "ufw":
            port = shell_words(self._written(":"))
            # `allow` replaces a denial of exactly this port, but comes after a broader one. `prepend` moves no rule.
            to_front = f" && ufw delete allow {port} && ufw prepend allow {port}" if report.place else ""
            return f"ufw allow {port}{to_front}"
        if report.firewall == "firewalld":
            flags = [*([f"--zone={report.place}"] if report.place else []), f"--add-port={self.name}"]
            return f"firewall-cmd {shell_words(*flags)} && firewall-cmd --permanent {shell_words(*flags)}"
        if report.firewall == "iptables":
            rule = "-I", "INPUT", "-p", protocol, "--dport", self._span(":"), "-j", "ACCEPT"
            return shell_words(report.place or "iptables", *rule)
        # The description that a release before 0.11.0 has stored has no place.
        chain = report.place or "inet filter input"
        return shell_words("nft", f"insert rule {chain} {protocol} dport {self._span('-')} accept")


def _state(report: BypassedPorts) -> str:
    version = f"IPv{report.only_ip_version} " if report.only_ip_version else ""
    if report.is_outgoing:
        clients = f" to {version}clients" if version else ""
        return f"is closed{clients} by a rule for outgoing packets, which also sees a client's first packet"
    if report.admits_some:
        return f"answers only the {version}clients that the firewall names"
    if report.only_ip_version == 6:
        return "answers only IPv4 clients, as the firewall denies IPv6"
    return f"is closed to {version}clients by the firewall" if version else "is closed by the firewall"


def _firewalls(reports: Iterable[Report]) -> str:
    return short_list({f"{report.firewall} on {node_name(node)}" for node, report in reports})


def has_firewall(node: Node) -> bool:
    description = node.description
    is_denying = bool(description.closed_ports or description.bypassed_ports)
    return is_denying and node.status.state != NodeState.NODE_STATE_DOWN


def closed(ports: PortRange, nodes: Iterable[Node]) -> Iterator[DeniedPorts]:
    """Yield the ports that firewalls close. All `nodes` publish `ports`.

    A port with `allow` is not meant for all clients, so it counts only if the firewall admits none.
    """
    reports = ((node, one) for node in filter(has_firewall, nodes) for one in node.description.closed_ports)
    return _denied(ports, ((node, one) for node, one in reports if not (ports.first.allow and one.admits_some)))


def bypassing(ports: PortRange, nodes: Iterable[Node]) -> Iterator[DeniedPorts]:
    """Like `closed`, for the ports that answer although firewalls deny them."""
    reports = ((node, one) for node in filter(has_firewall, nodes) for one in node.description.bypassed_ports)
    return _denied(ports, ((node, one) for node, one in reports if not one.container))


def whole_ranges(message: PortList) -> list[PortRange]:
    """Like `port_ranges`, but a short range is also one item, so that it gets one message and one command."""
    joined: list[PortRange] = []
    for ports in port_ranges(message):
        if joined and joined[-1].published and joined[-1].port(joined[-1].length) == ports.first:
            joined[-1] = PortRange(joined[-1].first, joined[-1].length + ports.length)
        else:
            joined.append(ports)
    return joined


def tcp_port(number: int) -> PortRange:
    return PortRange(PortConfig(protocol=TCP, published_port=number))


def _denied(ports: PortRange, reports: Iterable[Report]) -> Iterator[DeniedPorts]:
    published = ports.published
    found: dict[range, list[Report]] = {}
    for node, report in reports:
        numbers = range(max(report.first, published.start), min(report.last + 1, published.stop))
        if numbers and _applies(report, ports.first):
            found.setdefault(numbers, []).append((node, report))
    return (DeniedPorts(ports.first.protocol, numbers, alike) for numbers, alike in found.items())


def _applies(report: BypassedPorts, port: PortConfig) -> bool:
    """A port on loopback or on another interface, such as a VPN's, is out of the evaluated clients' reach."""
    addresses = ("",) if report.only_ip_version == 6 else ("", "0.0.0.0", *report.addresses)
    return (
        report.protocol == port.protocol and port.interface in ("", report.interface) and port.host_address in addresses
    )
