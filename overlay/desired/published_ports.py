"""Published ports: the tasks behind each port of the node, and the nftables maps for them. Pure.

A packet for a published port passes two DNAT steps, which both keep its source address:
1. In the node's namespace, the maps `published` and `published6` send it to the network's end of the uplink.
2. In the network's namespace, a chain per port sends it round robin to the target port of a ready task.

On the ingress network, that task may run on any node. A host-mode port leads only to the task that holds it.

A port that is published on a single node address (maps `local`, `local6`) gets a separate inner number in the network's
namespace, because other tasks of that network may use the same port on other node addresses.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from random import Random

from flota.overlay.addresses import version_of
from flota.overlay.desired.proxy_protocol import leads_to
from flota.overlay.desired.sticky import SLOTS, slots
from flota.overlay.desired.virtual_addresses import MAX_HELD_RATE, chosen
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.target_ports import is_retargeted, published_target_ports, target_port
from flota.v1.types_pb2 import Balance, PortConfig

# (protocol, port)
Port = tuple[str, int]
# (protocol, port), plus the node address if the port is published on only one address.
NodePort = tuple[str, int] | tuple[str, int, str]

_PROTOCOLS = {PortConfig.PROTOCOL_TCP: "tcp", PortConfig.PROTOCOL_UDP: "udp", PortConfig.PROTOCOL_SCTP: "sctp"}


# The hash seed is fixed, so that all nodes hash a client to the same bucket.
_SEED = 1


@dataclass(frozen=True)
class Target:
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
    other_ports: Mapping[str, int] = field(default_factory=dict)
    # Whether new TCP connections wait, instead of being refused, while there is no task.
    is_held: bool = False

    def port_at(self, address: str) -> int:
        """The port on which one task listens."""
        return self.other_ports.get(address, self.port)


Ports = dict[Port, Target]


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
    retargeted = {service.service_id: _retargeted(service, ready.get(service.service_id, {})) for service in services}
    return {
        port_of(config): Target(
            tuple(sorted(ready.get(service.service_id, ()))),
            leads_to(config),
            _host_addresses(service, config),
            service.balance == Balance.BALANCE_STICKY,
            config.interface,
            tuple(config.allow),
            _other_ports(config, retargeted[service.service_id]),
            service.holds_connections,
        )
        for service in services
        for config in service.ports
        if config.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and config.published_port
    }


def _retargeted(service: NetworkService, peers: Mapping[str, NetworkPeer]) -> dict[str, NetworkPeer]:
    published = published_target_ports(service.ports)
    return {address: peer for address, peer in peers.items() if is_retargeted(peer, published)}


def _other_ports(config: PortConfig, peers: Mapping[str, NetworkPeer]) -> dict[str, int]:
    ports = {address: target_port(peer, config) for address, peer in peers.items()}
    return {address: leads_to(config, port) for address, port in ports.items() if port != config.target_port}


def _host_addresses(service: NetworkService, config: PortConfig) -> tuple[str, ...]:
    """Return the addresses on which a port is published. The service lists the port once per IP version."""
    same = (one for one in service.ports if one.publish_mode == config.publish_mode and port_of(one) == port_of(config))
    return tuple(one.host_address for one in same if one.host_address) if config.host_address else ()


def network_change(old: Mapping[Port, Target], new: Mapping[Port, Target], random: Random) -> str:
    """Return the commands that change a network's namespace from `old` to `new`, or "" if they are equal."""
    lines: list[str] = []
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
            limit = f"limit rate {MAX_HELD_RATE}/second burst {MAX_HELD_RATE} packets"
            lines.append(f"add rule inet flota {chain} {limit} drop")
        if not known:
            lines.append(f"add element inet flota published {{ {protocol} . {port} : goto {chain} }}")
    return "".join(f"{line}\n" for line in lines)


def without(old: Mapping[Port, Target], wanted: Mapping[Port, Target]) -> Ports | None:
    """Return `old` without the backends that are not in `wanted`. The result can be loaded without a full update.

    Returns None if a full update is needed: a port was removed or changed, or it would be left without backends
    although new ones are wanted.
    """
    rest: Ports = {}
    for port, target in old.items():
        if port not in wanted or wanted[port].port != target.port:
            return None
        stay = tuple(address for address in target.addresses if address in wanted[port].addresses)
        if wanted[port].addresses and not stay:
            return None
        rest[port] = replace(target, addresses=stay, is_held=wanted[port].is_held)
    return rest


def node_change(old: Mapping[NodePort, tuple[str, ...]], new: Mapping[NodePort, tuple[str, ...]]) -> str:
    """Return the commands that change the node's maps from `old` to `new`.

    The values are the network's uplink addresses, one per IP version. For a port on a single address, the value also
    holds the inner port number (see `inner`).
    """
    before, after = _elements(old), _elements(new)
    lines = [f"delete element inet flota {at} {{ {port} }}" for at, port, _ in sorted(before - after)]
    lines += [f"add element inet flota {at} {{ {port} : {address} }}" for at, port, address in sorted(after - before)]
    return "".join(f"{line}\n" for line in lines)


def mesh_in_node(
    ports: Ports, ways: tuple[str, ...], interfaces: Mapping[str, tuple[str, ...]] | None = None
) -> dict[NodePort, tuple[str, ...]]:
    """Return the node's map entries for an ingress network's ports.

    `ways` are the network's uplink addresses. `interfaces` has the addresses of the interfaces to which ports are
    bound. A port on an address that the node lacks is included too, and receives no traffic.
    """
    found: dict[NodePort, tuple[str, ...]] = {}
    for port, target in ports.items():
        if not target.at and not target.interface:
            found[port] = ways
            continue
        for at in target.at or (interfaces or {}).get(target.interface, ()):
            if way := next((way for way in ways if version_of(way) == version_of(at)), None):
                found[(*port, at)] = (inner(way, port[1]),)
    return found


def inner(way: str, number: int) -> str:
    """Format the map value for a port on a single address: the uplink address and the inner port number."""
    return f"{way} . {number}"


def inner_number(leads_to: str) -> int:
    """Extract the port number from a value that `inner` has formatted."""
    return int(leads_to.rpartition(" . ")[2])


def _elements(node: Mapping[NodePort, tuple[str, ...]]) -> set[tuple[str, str, str]]:
    """Return the map elements as (map name, key, address)."""
    return {
        (_map_of(port, address), " . ".join(map(str, port)), address)
        for port, addresses in node.items()
        for address in addresses
    }


def _map_of(port: NodePort, address: str) -> str:
    if len(port) == 3:
        return "local" if version_of(port[2]) == 4 else "local6"
    return "published" if version_of(address) == 4 else "published6"


def network_loaded(listing: str) -> Ports:
    """Parse the ports from a network's table listing. Each gets a dummy target, so the next update reloads it."""
    found = re.findall(r"chain pub_(tcp|udp|sctp)_(\d+) ", listing)
    return {(protocol, int(port)): Target(("?",), 0) for protocol, port in found}


def node_loaded(listing: str) -> dict[NodePort, tuple[str, ...]]:
    """Parse the published ports from the node's table listing."""
    result: dict[NodePort, tuple[str, ...]] = {}
    pattern = r"(tcp|udp|sctp) \. (\d+)(?: \. ([0-9a-f.:]+))? : ([0-9a-f.:]+(?: \. \d+)?)"
    for protocol, number, at, way in re.findall(pattern, listing):
        port: NodePort = (protocol, int(number), at) if at else (protocol, int(number))
        result[port] = (*result.get(port, ()), way)
    return result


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
