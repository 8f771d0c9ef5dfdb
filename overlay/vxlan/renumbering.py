"""Updates the IPv4 gateways and routes of a network's bridge and running tasks to match its current subnets.

A network gets additional subnets when it is full, and different subnets when it is renumbered. Tasks keep their
addresses, so only the addresses of a retired subnet that are still in use stay on the link. The rest of that subnet is
routed to the outside again. New routes are added before old ones are removed. Blocking: runs on the overlay's kernel
thread.

A socket whose address is removed hangs without a reset. The reverse proxy's connections to tasks therefore do not use a
gateway address as their source. If an older connection does, that single address stays on `lo` until it closes.
"""

import socket
from collections.abc import Collection, Iterator
from ipaddress import ip_address

from flota.overlay.addresses import INNER_ADDRESS, Interface, interface
from flota.overlay.desired.underlay import gateways, other_subnets
from flota.overlay.kernel.links import (
    STATIC_ROUTE,
    address_on,
    address_removal,
    default_route,
    prefix_route,
    route_removal,
)
from flota.overlay.kernel.netlink import Message, RouteSocket
from flota.overlay.kernel.rtnetlink import Answer
from flota.v1.objects_pb2 import Network

_MAIN_TABLE, _LOOPBACK = 254, 1
# RTPROT_KERNEL. Routes that a task adds with `ip route` have neither this protocol nor flota's, and are kept.
_KERNEL = 2


def layout(network: Network) -> tuple[str, ...]:
    """Return the properties of a network that determine its routes, for change detection."""
    return (*(one.subnet for one in network.ipam), "retired", *network.retired.in_use)


def route_bridge(routes: RouteSocket, bridge: int, network: Network) -> None:
    """Add the bridge's routes to all tasks. Call it once the bridge has its gateways. Raises KernelRefused."""
    source = INNER_ADDRESS if network.spec.ingress else ""
    if source:
        routes.send([address_on(_LOOPBACK, source, "lo")])
    routes.send(prefix_route(bridge, prefix, source) for prefix in _routed(network))


def prune_bridge(routes: RouteSocket, bridge: int, network: Network, connected: Collection[str]) -> None:
    """Remove the bridge's former gateways and routes. Call it once no task uses them. Raises KernelRefused.

    `connected` holds the local addresses of the open connections in the network's namespace.
    """
    stale = _addresses_on(routes, bridge) - set(gateways(network))
    routes.send(address_on(_LOOPBACK, str(one.ip), "lo") for one in stale if str(one.ip) in connected)
    routes.send(address_removal(bridge, str(one)) for one in stale)
    ours = [route for route in _routes_on(routes, bridge) if route.fields["proto"] == STATIC_ROUTE]
    routes.send(_removals(ours, bridge, _routed(network)))


def kept_gateways(routes: RouteSocket) -> set[str]:
    """Return the former gateway addresses that `prune_bridge` has kept on `lo` for open connections."""
    return {str(one.ip) for one in _addresses_on(routes, _LOOPBACK) if not one.is_loopback} - {INNER_ADDRESS}


def release_gateways(routes: RouteSocket, addresses: Collection[str]) -> None:
    """Remove these addresses, which `kept_gateways` has returned. Raises KernelRefused."""
    routes.send(address_removal(_LOOPBACK, address) for address in addresses)


def _routed(network: Network) -> list[str]:
    """Return the prefixes that flota routes to the bridge. The kernel's routes would use the gateway as source."""
    present = [str(one.network) for one in gateways(network) if one.version == 4] if network.spec.ingress else []
    return [*present, *network.retired.in_use]


def _addresses_on(routes: RouteSocket, index: int) -> set[Interface]:
    return {
        interface("address", f"{entry.attributes['IFA_LOCAL']}/{entry.fields['prefixlen']}")
        for entry in routes.address_entries()
        if entry.fields["index"] == index and entry.fields["family"] == socket.AF_INET
    }


def follow_in_task(routes: RouteSocket, network: Network, addresses: Collection[Interface]) -> None:
    """Update the routes in the namespace of a task that has `addresses` on the network. Raises KernelRefused."""
    holders, others = routes.holders(), other_subnets(network, addresses)
    # On a node without IPv6, the task's IPv6 addresses are not configured.
    routes.send(prefix_route(holders[source], subnet, source) for subnet, source in others if source in holders)
    own = next((str(one.ip) for one in addresses if one.version == 4), "")
    if own not in holders:
        return
    index = holders[own]
    present = _routes_on(routes, index)
    ways_out = [one.ip for one in gateways(network) if one.version == 4]
    is_stale = any(
        not route.fields["dst_len"]
        and route.fields["proto"] == STATIC_ROUTE
        and ip_address(route.attributes.get("RTA_GATEWAY", own)) not in ways_out
        for route in present
    )
    if is_stale and ways_out:
        routes.send([default_route(index, str(ways_out[0]))])
    ours = [
        route
        for route in present
        if route.fields["proto"] in (_KERNEL, STATIC_ROUTE) and route.attributes.get("RTA_PREFSRC") == own
    ]
    subnets = (str(interface("network.ipam.subnet", one.subnet).network) for one in network.ipam)
    routes.send(_removals(ours, index, {*subnets, *network.retired.in_use}))


def _routes_on(routes: RouteSocket, index: int) -> list[Answer]:
    return [
        route
        for route in routes.routes(socket.AF_INET)
        if route.fields["table"] == _MAIN_TABLE and route.attributes.get("RTA_OIF") == index
    ]


def _removals(present: Collection[Answer], index: int, wanted: Collection[str]) -> Iterator[Message]:
    keep = set(wanted)
    for route in present:
        if "RTA_DST" in route.attributes and "RTA_GATEWAY" not in route.attributes:
            prefix = f"{route.attributes['RTA_DST']}/{route.fields['dst_len']}"
            if prefix not in keep:
                yield route_removal(index, prefix)
