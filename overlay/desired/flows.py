"""Decides which conntrack entries are stale. Pure.

The kernel applies NAT rules only to a flow's first packet, and every later packet renews the entry. So flota deletes
its entries that today's rules would not create, counting a withdrawn task as a backend for as long as it lives. The
flow's next packet then passes the rules again: a datagram reaches a ready task, and a TCP segment gets a reset.

There is one function for each kind of namespace. Addresses are packed.
"""

from collections.abc import Callable, Container, Mapping
from ipaddress import ip_network

from flota.overlay.addresses import UPLINK_RANGE, UPLINK_RANGE_IPV6
from flota.overlay.kernel.conntrack import Flow
from flota.specs.networks.node_ports import BETWEEN_NODES, UDP

type IsLocal = Callable[[bytes], bool]
# Virtual address → the addresses of its service's living tasks, ready or not.
type Paths = dict[str, frozenset[str]]

_UPLINKS = [(subnet[0].packed, subnet[-1].packed) for subnet in map(ip_network, (UPLINK_RANGE, UPLINK_RANGE_IPV6))]


def narrowed(old: Paths, new: Paths) -> set[str]:
    """The virtual addresses that may have stale entries after a change: new ones, and those that have lost a task."""
    changed = {address for address, _ in old.items() ^ new.items()}
    return {address for address in changed if address not in old or old[address].difference(new.get(address, ()))}


def is_stale_in_task(
    paths: Mapping[bytes, Container[bytes]], virtual: Container[bytes], is_local: IsLocal, flow: Flow
) -> bool:
    """`virtual` holds the addresses that have rules. `paths` may also have former virtual addresses."""
    destination, backend = flow.original.destination, flow.reply.source
    if not flow.has_dnat:
        return destination in virtual
    # The task's own rules may redirect connections to a local proxy.
    return destination in paths and backend not in paths[destination] and not is_local(backend)


def is_stale_in_network(
    living: Mapping[bytes, str], udp_backends: Callable[[int], Mapping[bytes, int] | None], flow: Flow
) -> bool:
    """`living` maps tasks' addresses to service IDs. `udp_backends` gives a published port's ready tasks and ports."""
    if not _is_uplink(flow.original.destination) or flow.has_snat:
        # If a task sent first, its peer's datagrams to the published port count as replies.
        is_outbound = flow.is_udp and flow.has_snat and _is_uplink(flow.reply.destination)
        return is_outbound and flow.original.source not in living
    backend = flow.reply.source
    if flow.has_dnat and backend not in living:
        return True
    if not flow.is_udp:
        return False
    ready = udp_backends(flow.original.port)
    if not ready:
        return flow.has_dnat and ready is None
    if backend in ready:
        return flow.reply.source_port != ready[backend]
    return not flow.has_dnat or living[backend] not in map(living.get, ready)


def is_stale_in_node(
    serving: Container[bytes],
    udp_target: Callable[[bytes, int], tuple[bytes, int] | None],
    is_local: IsLocal,
    flow: Flow,
) -> bool:
    """`serving` holds the uplinks that lead to backends. `udp_target` gives a node port's uplink and inner port."""
    original, reply = flow.original, flow.reply
    if flow.has_dnat:
        if not _is_uplink(reply.source):
            return False
        if flow.is_udp:
            return udp_target(original.destination, original.port) != (reply.source, reply.source_port)
        return reply.source not in serving
    if not flow.is_udp:
        # A program of the node keeps the connections that it accepted before its port was published.
        return False
    if flow.has_snat:
        target = udp_target(reply.destination, reply.port)
        return _is_uplink(original.source) and target not in (None, (original.source, original.source_port))
    return is_local(original.destination) and udp_target(original.destination, original.port) is not None


def waits_for(backends: Container[bytes], flow: Flow) -> bool:
    """Whether a connection was balanced to one of `backends`, which has not answered its SYN."""
    return flow.has_dnat and flow.reply.source in backends and flow.is_unanswered_tcp


def is_diverted_tunnel(nodes: Container[bytes], vxlan_port: int, flow: Flow) -> bool:
    """Whether a published port took a flow of flota's tunnels, because it began before `nodes` were exempt."""
    original = flow.original
    is_wireguard = all((UDP, port) in BETWEEN_NODES for port in (original.source_port, original.port))
    if not flow.is_udp or not (is_wireguard or original.port == vxlan_port):
        return False
    # The kernel has moved this node's direction to another source port, because the diverted flow had the tuple.
    is_displaced = original.destination in nodes and flow.reply.port != original.source_port
    return is_displaced or (original.source in nodes and flow.has_dnat)


def lacks_masquerade(tunnelled: Container[bytes], vxlan_port: int, is_local: IsLocal, flow: Flow) -> bool:
    """Whether a flow out of a network, or VXLAN to a `tunnelled` node, began while the node's rules were missing."""
    original = flow.original
    if flow.has_snat or flow.has_dnat:
        return False
    if _is_uplink(original.source):
        return not is_local(original.source) and not is_local(original.destination)
    return flow.is_udp and original.port == vxlan_port and original.destination in tunnelled


def _is_uplink(address: bytes) -> bool:
    return any(len(address) == len(first) and first <= address <= last for first, last in _UPLINKS)
