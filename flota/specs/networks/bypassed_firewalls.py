"""Finds the published ports that are open although a node's firewall closes them. Pure."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from flota.model.networks.port_ranges import PortRange
from flota.specs.enum_names import word
from flota.specs.networks.port_conflicts import short_list
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import BypassedPorts, Node
from flota.v1.types_pb2 import NodeState, PortConfig


class Bypass(NamedTuple):
    """A port, or the first of a range, with the firewalls that do not cover it."""

    port: PortConfig
    firewalls: set[str]

    @property
    def name(self) -> str:
        return f"{self.port.published_port}/{word(PortConfig.Protocol, self.port.protocol)}"

    @property
    def text(self) -> str:
        return f"port {self.name} is open to all clients: it bypasses the firewall ({short_list(self.firewalls)})"

    def restricted(self) -> str:
        """Return the value of --publish for the same port with an allow list."""
        port = self.port
        options = {
            "published": port.published_port,
            "target": port.target_port,
            "protocol": port.protocol and word(PortConfig.Protocol, port.protocol),
            "mode": port.publish_mode and "host",
            "host-ip": port.host_address,
            "interface": port.interface,
            "proxy-protocol": port.proxy_protocol and word(PortConfig.ProxyProtocol, port.proxy_protocol),
            "allow": "SUBNET",
        }
        return ",".join(f"{key}={value}" for key, value in options.items() if value)


def has_firewall(node: Node) -> bool:
    return bool(node.description.bypassed_ports) and node.status.state != NodeState.NODE_STATE_DOWN


def bypasses(ports: PortRange, nodes: Iterable[Node]) -> Iterator[Bypass]:
    """Yield the first of the ports that bypasses a firewall, if any. All `nodes` publish `ports`."""
    if ports.first.allow:
        return
    published = ports.published
    found: dict[int, set[str]] = {}
    for node in filter(has_firewall, nodes):
        for closed in node.description.bypassed_ports:
            number = max(closed.first, published.start)
            if number <= closed.last and number in published and _applies(closed, ports.first):
                found.setdefault(number, set()).add(f"{closed.firewall} on {node_name(node)}")
    if found:
        yield Bypass(ports.port(min(found) - published.start), found[min(found)])


def _applies(closed: BypassedPorts, port: PortConfig) -> bool:
    """A port on loopback or on another interface, such as a VPN's, is out of the evaluated clients' reach."""
    addresses = ("", "0.0.0.0", *closed.addresses)
    return (
        closed.protocol == port.protocol and port.interface in ("", closed.interface) and port.host_address in addresses
    )
