"""Findings about the published ports, and the ports of the reverse proxy, that nodes' firewalls deny."""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial

from flota.manager.allocator.ports import DYNAMIC_PORTS
from flota.manager.store import Transaction
from flota.specs.constraints import node_fits, placement_selects
from flota.specs.findings import PORT_CLOSED, Finding
from flota.specs.networks.firewall_exemptions import PROXY, exempt_owners, owner_of
from flota.specs.networks.firewalls import DeniedPorts, bypassing, closed, has_firewall, tcp_port, whole_ranges
from flota.specs.networks.network_options import HOST
from flota.specs.networks.node_ports import DYNAMIC_HOST_PORTS
from flota.specs.networks.port_conflicts import ingress_ports
from flota.specs.networks.port_ranges import PortRange
from flota.specs.routing.reverse_proxy import PORTS
from flota.v1.objects_pb2 import Cluster, Node, Service
from flota.v1.specs_pb2 import ServiceSpec


async def of_services(tx: Transaction, services: Sequence[Service]) -> list[Finding]:
    """Check changed and unchanged services, because a firewall may have changed since their last deploy."""
    nodes = list(filter(has_firewall, tx.nodes))
    cluster = tx.cluster or Cluster()
    findings: list[Finding] = []
    for service in services if nodes else ():
        findings += (one.but(service=service.spec.annotations.name) for one in _of_ports(cluster, service, nodes))
        await asyncio.sleep(0)
    proxies = [node for node in nodes if node_fits(cluster.spec.front_door_constraints, node)]
    return [*findings, *_of_proxy(cluster, [service.spec for service in services], proxies)]


def _of_ports(cluster: Cluster, service: Service, nodes: Sequence[Node]) -> Iterator[Finding]:
    spec = service.spec
    if any(network.target == HOST for network in spec.task.networks):
        return
    # The allocated ports also have the numbers that the spec leaves open.
    is_allocated = service.endpoint.spec.ports == spec.endpoint.ports
    for ports in whole_ranges(service.endpoint if is_allocated else spec.endpoint):
        is_ingress = ingress_ports([ports.first])
        publishing = nodes if is_ingress else [one for one in nodes if placement_selects(spec, one)]
        closing = _closing(cluster, owner_of(spec), ports, publishing)
        for denied in (*closed(ports, publishing), *closing):
            code = "" if denied.is_only_for_ipv6 else PORT_CLOSED
            yield Finding(f"published {denied.closed_text}", remedy=denied.remedy, key="ports", code=code)
        for denied in () if ports.first.allow or closing else bypassing(ports, publishing):
            yield Finding(f"published {denied.bypass_text}", remedy="flota status says how to end that", key="ports")
        if not ports.published:
            yield from _of_unnumbered(ports, DYNAMIC_PORTS if is_ingress else DYNAMIC_HOST_PORTS, publishing)


def _closing(cluster: Cluster, owner: str, ports: PortRange, nodes: Sequence[Node]) -> list[DeniedPorts]:
    """Return the ports whose exemption this change ends, because it belongs to an earlier owner."""
    owners = partial(exempt_owners, cluster.firewall_exemptions, ports.first.protocol)
    return [denied for denied in bypassing(ports, nodes) if (found := owners(denied.numbers)) and owner not in found]


def _of_unnumbered(ports: PortRange, numbers: range, nodes: Sequence[Node]) -> Iterator[Finding]:
    pool = PortRange(ports.port(0), len(numbers))
    pool.first.published_port = numbers.start
    for denied in closed(pool, nodes):
        if denied.numbers == numbers:
            text = f"port {ports.first.target_port} gets its published number from a range: {denied.closed_text}"
            yield Finding(text, remedy="flota status prints the command that opens the chosen port", key="ports")


def _of_proxy(cluster: Cluster, specs: Sequence[ServiceSpec], proxies: Sequence[Node]) -> Iterator[Finding]:
    routes = [route for spec in specs for route in spec.routes]
    needed = PORTS[:1] if all(route.plain for route in routes) else PORTS
    for port in map(tcp_port, needed) if routes else ():
        for denied in (*closed(port, proxies), *_closing(cluster, PROXY, port, proxies)):
            yield Finding(f"the reverse proxy's {denied.closed_text}", remedy=denied.remedy)
