"""Published ports: the tasks behind each port of the node, and the nftables maps for them. Pure.

A packet for a published port passes two DNAT steps, which both keep its source address:
1. In the node's namespace, the maps `published` and `published6` send it to the network's end of the uplink.
2. In the network's namespace, a chain per port sends it round robin to the target port of a ready task.

In both steps, a range of ports is one rule of the chain `ranges` for each IP version.

On the ingress network, that task may run on any node. A host-mode port leads only to the task that holds it.

A port that is published on a single node address (maps `local`, `local6`) gets a separate inner number in the network's
namespace, because other tasks of that network may use the same port on other node addresses.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from random import Random
from typing import NamedTuple

from flota.overlay.addresses import version_of
from flota.overlay.desired.port_map import NodePort, Port, PortMap
from flota.overlay.desired.proxy_protocol import leads_to, with_consecutive_listeners
from flota.overlay.desired.sticky import SLOTS, slots
from flota.overlay.desired.virtual_addresses import MAX_HELD_RATE, chosen
from flota.specs.networks.port_ranges import port_ranges, ports_at
from flota.specs.networks.target_ports import is_retargeted, named_ports, published_target_ports, target_port
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import Balance, PortConfig

# Shorter runs keep a rule, and thus a round robin, for each port.
_MIN_RANGE = 16
_PROTOCOLS = {PortConfig.PROTOCOL_TCP: "tcp", PortConfig.PROTOCOL_UDP: "udp", PortConfig.PROTOCOL_SCTP: "sctp"}


# The hash seed is fixed, so that all nodes hash a client to the same bucket.
_SEED = 1
_HOLD = f"tcp flags syn limit rate {MAX_HELD_RATE}/second burst {MAX_HELD_RATE} packets drop"
# The chains of single ports come first.
_RANGES_HOOK = "{ type nat hook prerouting priority dstnat + 1; policy accept; }"


class Target(NamedTuple):
    """The backends of a port: the IPv4 and IPv6 addresses of ready tasks, and the port that they listen on.

    `at` lists the node addresses on which the port is published; empty means all. With `sticky`, a client always
    reaches the same task.
    """

    addresses: tuple[str, ...]
    port: int
    at: tuple[str, ...] = ()
    sticky: bool = False
    # The interface on whose addresses the port is published; empty means all.
    interface: str = ""
    # The networks of the clients that may connect (allow_lists.py); empty if all may.
    allow: tuple[str, ...] = ()
    # By address: the ports of the tasks whose version does not listen on `port`.
    other_ports: Mapping[str, int] = {}
    # Whether new TCP connections wait, instead of being refused, while there is no task.
    is_held: bool = False

    def port_at(self, address: str) -> int:
        """The port on which one task listens."""
        return self.other_ports.get(address, self.port)


class Ports(PortMap[Port, Target]):
    """The ports of a network's namespace."""

    @staticmethod
    def shifted(value: Target, distance: int) -> Target:
        return value._replace(port=value.port + distance)


class NodePorts(PortMap[NodePort, tuple[str, ...]]):
    """The ports of the node's namespace.

    The values are the network's uplink addresses, one per IP version. For a port on a single address, the value also
    holds the inner port number (see `inner`).
    """

    @staticmethod
    def shifted(value: tuple[str, ...], distance: int) -> tuple[str, ...]:
        parts = (way.partition(" . ") for way in value)
        return tuple(inner(way, int(number) + distance) if number else way for way, _, number in parts)


def port_of(config: PortConfig) -> Port:
    return _PROTOCOLS[config.protocol], config.published_port


def ingress_ports(services: Iterable[NetworkService], peers: Iterable[NetworkPeer], node_id: str = "") -> Ports:
    """Return an ingress network's ports as seen from node `node_id`.

    A port without a ready task is included, so that connections are refused instead of timing out.
    """
    services = list(services)
    near = {each.service_id for each in services if each.balance == Balance.BALANCE_SAME_NODE}
    ready: dict[str, dict[str, NetworkPeer]] = {}
    for peer in chosen(peers, near, node_id):
        for address in peer.addresses:
            ready.setdefault(peer.service_id, {})[address.partition("/")[0]] = peer
    of_services = (_service_ports(service, ready.get(service.service_id, {})) for service in services)
    return Ports.of_runs(run for ports in of_services for run in ports.runs())


def _service_ports(service: NetworkService, ready: Mapping[str, NetworkPeer]) -> Ports:
    ranges = [
        port_range
        for port_range in port_ranges(service)
        if port_range.first.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and port_range.published
    ]
    is_sticky = service.balance == Balance.BALANCE_STICKY
    common = Target(tuple(sorted(ready)), 0, sticky=is_sticky, is_held=service.holds_connections)
    ports = Ports()
    for config, length in with_consecutive_listeners(ranges):
        target = common._replace(port=leads_to(config), interface=config.interface, allow=tuple(config.allow))
        # The service lists a port once for each address on which it is published.
        for first, count, earlier in list(ports.within(port_of(config), length)):
            at = (*(earlier.at if earlier else ()), config.host_address) if config.host_address else ()
            ports.put(first, count, Ports.shifted(target._replace(at=at), first[1] - config.published_port))
    named = list(ports_at(ranges, named_ports(ready.values())))
    published = published_target_ports(named)
    if retargeted := {address: peer for address, peer in ready.items() if is_retargeted(peer, published)}:
        for config in named:
            ports[port_of(config)] = ports[port_of(config)]._replace(other_ports=_other_ports(config, retargeted))
    return ports


class IngressPorts:
    """Computes `ingress_ports`, but only for the services that have changed."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[object, Ports]] = {}

    def compute(self, services: Iterable[NetworkService], peers: Iterable[NetworkPeer], node_id: str) -> Ports:
        ready: dict[str, list[NetworkPeer]] = {}
        for peer in peers:
            if peer.ready:
                ready.setdefault(peer.service_id, []).append(peer)
        known, self._known = self._known, {}
        for service in services:
            inputs = [service], ready.get(service.service_id, []), node_id
            former_inputs, ports = known.get(service.service_id, (None, Ports()))
            if inputs != former_inputs:
                ports = ingress_ports(*inputs)
            self._known[service.service_id] = inputs, ports
        return Ports.of_runs(run for _, ports in self._known.values() for run in ports.runs())


def _other_ports(config: PortConfig, peers: Mapping[str, NetworkPeer]) -> dict[str, int]:
    ports = {address: target_port(peer, config) for address, peer in peers.items()}
    return {address: leads_to(config, port) for address, port in ports.items() if port != config.target_port}


def network_change(old: Mapping[Port, Target], new: Mapping[Port, Target], random: Random) -> str:
    """Return the commands that change a network's namespace from `old` to `new`, or "" if they are equal."""
    if old == new:
        return ""
    (old, old_ranges), (new, ranges) = _split_ranges(Ports(old)), _split_ranges(Ports(new))
    lines: list[str] = []
    if ranges != old_ranges:
        lines += [f"add chain inet flota ranges {_RANGES_HOOK}", "flush chain inet flota ranges"]
        for run in ranges:
            lines += (f"add rule inet flota ranges {rule}" for rule in _range_rules(*run, random))
    for protocol, port in sorted(old.keys() - new.keys()):
        chain = f"pub_{protocol}_{port}"
        lines += [
            f"delete element inet flota published {{ {protocol} . {port} }}",
            f"flush chain inet flota {chain}",
            f"delete chain inet flota {chain}",
        ]
    for (protocol, port), target in sorted(new.items()):
        if old.get((protocol, port)) == target:
            continue
        chain = f"pub_{protocol}_{port}"
        known = (protocol, port) in old
        lines += [f"add chain inet flota {chain}", f"flush chain inet flota {chain}"]
        for version in (4, 6):
            row = [address for address in target.addresses if version_of(address) == version]
            if row:
                to = (_by_client if target.sticky else _spread)(row, target, version, random)
                lines.append(f"add rule inet flota {chain} meta nfproto ipv{version} {protocol} dport {port} {to}")
        if target.is_held and not target.addresses and protocol == "tcp":
            lines.append(f"add rule inet flota {chain} {_HOLD}")
        if not known:
            lines.append(f"add element inet flota published {{ {protocol} . {port} : goto {chain} }}")
    return "".join(f"{line}\n" for line in lines)


def _split_ranges(ports: Ports) -> tuple[dict[Port, Target], list[tuple[Port, int, Target]]]:
    """Return the ports that get a chain each, and the runs that fit into one rule."""
    singles: dict[Port, Target] = {}
    ranges = []
    for first, length, target in sorted(ports.runs()):
        if length >= _MIN_RANGE and not target.other_ports:
            ranges.append((first, length, target))
        else:
            singles.update(ports.expand(first, length, target))
    return singles, ranges


def _range_rules(start: Port, length: int, target: Target, random: Random) -> Iterator[str]:
    """Yield the rules for a range whose first port has this target."""
    protocol, first = start
    last = first + length - 1
    match, to_port = f'iifname "out0" {protocol} dport {first}-{last}', ""
    if offset := target.port - first:
        # nftables cannot add a number to a port.
        shifted = ", ".join(f"{port} : {port + offset}" for port in range(first, last + 1))
        to_port = f" : {protocol} dport map {{ {shifted} }}"
    for version, family in ((4, "ip"), (6, "ip6")):
        if row := [address for address in target.addresses if version_of(address) == version]:
            if target.sticky:
                choice, row = f"jhash {family} saddr mod {SLOTS} seed {_SEED}", list(slots(tuple(row)))
            else:
                choice, row = f"numgen inc mod {len(row)}", random.sample(row, len(row))
            elements = ", ".join(f"{number} : {address}" for number, address in enumerate(row))
            yield f"meta nfproto ipv{version} {match} dnat {family} to {choice} map {{ {elements} }}{to_port}"
    if target.is_held and not target.addresses and protocol == "tcp":
        yield f"{match} {_HOLD}"


def without(old: Mapping[Port, Target], wanted: Mapping[Port, Target]) -> Ports | None:
    """Return `old` without the backends that are not in `wanted`. The result can be loaded without a full update.

    Returns None if a full update is needed: a port was removed or changed, or it would be left without backends
    although new ones are wanted.
    """
    rest, wanted = Ports(old), Ports(wanted)
    for start, length, target in list(rest.runs()):
        for first, count, new in wanted.within(start, length):
            if new is None or new.port - first[1] != target.port - start[1]:
                return None
            if new is target:
                continue
            stay = tuple(address for address in target.addresses if address in new.addresses)
            if new.addresses and not stay:
                return None
            rest.put(first, count, target._replace(addresses=stay, port=new.port, is_held=new.is_held))
    return rest


def node_change(old: Mapping[NodePort, tuple[str, ...]], new: Mapping[NodePort, tuple[str, ...]]) -> str:
    """Return the commands that change the node's maps from `old` to `new`."""
    if old == new:
        return ""
    (before, old_ranges), (after, ranges) = _elements(old), _elements(new)
    lines = [f"delete element inet flota {at} {{ {port} }}" for at, port, _ in sorted(before - after)]
    lines += [f"add element inet flota {at} {{ {port} : {address} }}" for at, port, address in sorted(after - before)]
    if ranges != old_ranges:
        lines += ["flush chain inet flota ranges", *(f"add rule inet flota ranges {rule}" for rule in sorted(ranges))]
    return "".join(f"{line}\n" for line in lines)


def mesh_in_node(
    ports: Ports, ways: tuple[str, ...], interfaces: Mapping[str, tuple[str, ...]] | None = None
) -> NodePorts:
    """Return the node's map entries for an ingress network's ports.

    `ways` are the network's uplink addresses. `interfaces` has the addresses of the interfaces to which ports are
    bound. A port on an address that the node lacks is included too, and receives no traffic.
    """
    found = NodePorts()
    for port, length, target in ports.runs():
        if not target.at and not target.interface:
            found.put(port, length, ways)
            continue
        for at in target.at or (interfaces or {}).get(target.interface, ()):
            if way := next((way for way in ways if version_of(way) == version_of(at)), None):
                found.put((*port, at), length, (inner(way, port[1]),))
    return found


def inner(way: str, number: int) -> str:
    """Format the map value for a port on a single address: the uplink address and the inner port number."""
    return f"{way} . {number}"


def inner_number(leads_to: str) -> int:
    """Extract the port number from a value that `inner` has formatted."""
    return int(leads_to.rpartition(" . ")[2])


def _elements(node: Mapping[NodePort, tuple[str, ...]]) -> tuple[set[tuple[str, str, str]], set[str]]:
    """Return the map elements of single ports as (map name, key, address), and the rules of ranges."""
    elements: set[tuple[str, str, str]] = set()
    rules: set[str] = set()
    for first, length, ways in NodePorts(node).runs():
        if len(first) == 2 and length >= _MIN_RANGE:
            match = f"{first[0]} dport {first[1]}-{first[1] + length - 1}"
            rules.update(f"{match} dnat {'ip' if version_of(way) == 4 else 'ip6'} to {way}" for way in ways)
            continue
        for port, addresses in NodePorts.expand(first, length, ways):
            elements.update((_map_of(port, address), " . ".join(map(str, port)), address) for address in addresses)
    return elements, rules


def node_reload(node: Mapping[NodePort, tuple[str, ...]]) -> str:
    """Like `node_change`, for maps that an earlier worker or another program may have filled."""
    flushes = "".join(f"flush map inet flota {name}\n" for name in ("published", "published6", "local", "local6"))
    return f"{flushes}flush chain inet flota ranges\n{node_change(NodePorts(), node)}"


def _map_of(port: NodePort, address: str) -> str:
    if len(port) == 3:
        return "local" if version_of(port[2]) == 4 else "local6"
    return "published" if version_of(address) == 4 else "published6"


def network_loaded(listing: str) -> Ports:
    """Parse the ports from a network's table listing. Each gets a dummy target, so the next update reloads it."""
    found = re.findall(r"chain pub_(tcp|udp|sctp)_(\d+) ", listing)
    loaded = Ports({(protocol, int(port)): Target(("?",), 0) for protocol, port in found})
    for protocol, first, last in re.findall(r"(tcp|udp|sctp) dport (\d+)-(\d+) ", listing):
        start, length = (protocol, int(first)), int(last) - int(first) + 1
        if not loaded.overlaps(start, length):
            loaded.put(start, length, Target(("?",), start[1]))
    return loaded


def node_loaded(listing: str) -> NodePorts:
    """Parse the published ports from the node's table listing."""
    result: dict[NodePort, tuple[str, ...]] = {}
    pattern = r"(tcp|udp|sctp) \. (\d+)(?: \. ([0-9a-f.:]+))? : ([0-9a-f.:]+(?: \. \d+)?)"
    for protocol, number, at, way in re.findall(pattern, listing):
        port: NodePort = (protocol, int(number), at) if at else (protocol, int(number))
        result[port] = (*result.get(port, ()), way)
    ranged = NodePorts()
    for protocol, first, last, way in re.findall(r"(tcp|udp|sctp) dport (\d+)-(\d+) dnat ip6? to (\S+)", listing):
        for start, length, ways in list(ranged.within((protocol, int(first)), int(last) - int(first) + 1)):
            ranged.put(start, length, (*(ways or ()), way))
    return ranged | NodePorts(result)


def _spread(addresses: list[str], target: Target, version: int, random: Random) -> str:
    family = "ip" if version == 4 else "ip6"
    if len(addresses) == 1:
        only = addresses[0] if version == 4 else f"[{addresses[0]}]"
        return f"dnat {family} to {only}:{target.port_at(addresses[0])}"
    start = random.randrange(len(addresses))
    row = addresses[start:] + addresses[:start]
    elements = ", ".join(f"{number} : {address} . {target.port_at(address)}" for number, address in enumerate(row))
    return f"dnat {family} to numgen inc mod {len(row)} map {{ {elements} }}"


def _by_client(addresses: list[str], target: Target, version: int, _: Random) -> str:
    family = "ip" if version == 4 else "ip6"
    elements = ", ".join(
        f"{slot} : {address} . {target.port_at(address)}" for slot, address in enumerate(slots(tuple(addresses)))
    )
    return f"dnat {family} to jhash {family} saddr mod {SLOTS} seed {_SEED} map {{ {elements} }}"
