"""Makes the IPv4 gateways and routes of a network's bridge, and of its running tasks, those of its present subnets.

A network gets further subnets when it is full, and other ones when it is renumbered. Tasks keep their addresses, so of
a retired subnet only the addresses still in use stay on the link; the rest leads out again, to the machines that have
it. New routes are added before old ones are removed. Blocking: runs on the overlay's kernel thread.

A socket whose address is removed hangs without a reset. So the front door's connections to tasks do not have a
gateway's address; one that does (it is older than these routes) keeps that single address on `lo` until it ends.
"""

import socket
from collections.abc import Collection, Iterator
from ipaddress import ip_address

from flota.overlay.addresses import INNER_ADDRESS, Interface, interface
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
from flota.overlay.vxlan.underlay import gateways, other_subnets
from flota.v1.objects_pb2 import Network

_MAIN_TABLE, _LOOPBACK = 254, 1
# RTPROT_KERNEL. What a task's own programs add with `ip route` has neither this origin nor ours, and stays.
_KERNEL = 2


def layout(network: Network) -> tuple[str, ...]:
    """Everything of a network that decides these routes."""
    return (*(one.subnet for one in network.ipam), "retired", *network.retired.in_use)


def route_bridge(routes: RouteSocket, bridge: int, network: Network) -> None:
    """In the network's namespace, once it has its gateways: reach all tasks. Raises KernelRefused."""
    source = INNER_ADDRESS if network.spec.ingress else ""
    if source:
        routes.send([address_on(_LOOPBACK, source, "lo")])
    routes.send(prefix_route(bridge, prefix, source) for prefix in _routed(network))


def prune_bridge(routes: RouteSocket, bridge: int, network: Network, connected: Collection[str]) -> None:
    """In the network's namespace, once no task uses them: remove former gateways and routes. Raises KernelRefused.

    `connected` are the addresses that open connections have there.
    """
    stale = _addresses_on(routes, bridge) - set(gateways(network))
    routes.send(address_on(_LOOPBACK, str(one.ip), "lo") for one in stale if str(one.ip) in connected)
    routes.send(address_removal(bridge, str(one)) for one in stale)
    ours = [route for route in _routes_on(routes, bridge) if route.fields["proto"] == STATIC_ROUTE]
    routes.send(_removals(ours, bridge, _routed(network)))


def kept_gateways(routes: RouteSocket) -> set[str]:
    """In the network's namespace: the former gateways that `prune_bridge` has kept for connections."""
    return {str(one.ip) for one in _addresses_on(routes, _LOOPBACK) if not one.is_loopback} - {INNER_ADDRESS}


def release_gateways(routes: RouteSocket, addresses: Collection[str]) -> None:
    """Remove these of `kept_gateways`. Raises KernelRefused."""
    routes.send(address_removal(_LOOPBACK, address) for address in addresses)


def _routed(network: Network) -> list[str]:
    """What the bridge has routes of ours to; the kernel's own to a subnet would give sockets the gateway's address."""
    present = [str(one.network) for one in gateways(network) if one.version == 4] if network.spec.ingress else []
    return [*present, *network.retired.in_use]


def _addresses_on(routes: RouteSocket, index: int) -> set[Interface]:
    return {
        interface("address", f"{entry.attributes['IFA_LOCAL']}/{entry.fields['prefixlen']}")
        for entry in routes.address_entries()
        if entry.fields["index"] == index and entry.fields["family"] == socket.AF_INET
    }


def follow_in_task(routes: RouteSocket, network: Network, addresses: Collection[Interface]) -> None:
    """In the namespace of a task with these addresses on the network. Raises KernelRefused."""
    holders, others = routes.holders(), other_subnets(network, addresses)
    # (A node without IPv6 has left out the addresses of that version.)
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
