"""The managers' view of this node's networks: networks, peers, services, and the derived DNS names. Pure.

The model consumes assignment changes, and a full assignment replaces all state. It reports which networks a change
affects, but never applies anything to the kernel.
"""

import copy
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache

import structlog

from flota.overlay.desired.dns_records import NameTable
from flota.specs.networks.node_addresses import is_tunnel_key, node_address
from flota.specs.networks.packed_addresses import packed_address
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService, WanNode
from flota.v1.objects_pb2 import Network

_log = structlog.get_logger("overlay")
KINDS = ("network", "peer", "service")


class Model:
    """The node's view of its networks. `revision` increases with every change to a network, peer or service."""

    def __init__(self) -> None:
        self.complete = False
        self.revision = 0
        self.networks: dict[str, Network] = {}
        # The IDs of node-local networks, which managers do not know.
        self.local: set[str] = set()
        # Empty if all nodes of the swarm are in one private network.
        self.wan_nodes: dict[str, WanNode] = {}
        self._peers: dict[str, dict[str, NetworkPeer]] = {}
        self._services: dict[str, dict[str, NetworkService]] = {}
        self._names: dict[str, NameTable] = {}

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> set[str]:
        """Apply assignment changes, and return the IDs of the affected networks."""
        relevant = [change for change in changes if change.WhichOneof("item") in KINDS]
        touched = {touched for change in relevant for touched in self._apply_one(change)}
        if complete:
            self.complete = True
            touched |= self._retain(relevant)
        for network_id in touched:
            if not self._peers.get(network_id) and not self._services.get(network_id):
                for table in (self._peers, self._services, self._names):
                    table.pop(network_id, None)
        if touched:
            self.revision += 1
        return touched

    def apply_nodes(self, changes: Iterable[AssignmentChange], complete: bool) -> bool:
        """Apply the changes to `wan_nodes`, and return whether anything changed."""
        wan_changes = [change for change in changes if change.HasField("wan_node")]
        if not wan_changes and not complete:
            return False
        nodes = {} if complete else dict(self.wan_nodes)
        for change in wan_changes:
            node = change.wan_node
            nodes.pop(node.id, None)
            if change.action != AssignmentChange.ACTION_REMOVE and _is_usable(node):
                nodes[node.id] = node
        before, self.wan_nodes = self.wan_nodes, nodes
        return before != nodes

    def peers(self, network_id: str) -> Iterable[NetworkPeer]:
        return self._peers.get(network_id, {}).values()

    def services(self, network_id: str) -> Iterable[NetworkService]:
        return self._services.get(network_id, {}).values()

    def by_id(self, network_id: str) -> tuple[Mapping[str, NetworkPeer], Mapping[str, NetworkService]]:
        """Return a network's peers and services by ID. An unchanged peer or service keeps its object identity."""
        return self._peers.get(network_id, {}), self._services.get(network_id, {})

    def assignments(self, *, with_local: bool = False) -> Iterator[AssignmentChange]:
        """Yield a full assignment that recreates this model, by default without the node-local networks."""
        yield from (AssignmentChange(wan_node=node) for node in self.wan_nodes.values())
        for network_id, network in self.networks.items():
            if with_local or network_id not in self.local:
                yield AssignmentChange(network=network)
                yield from (AssignmentChange(service=service) for service in self.services(network_id))
                yield from (AssignmentChange(peer=peer) for peer in self.peers(network_id))

    def names(self, network_id: str) -> NameTable | None:
        """Return a network's DNS names. The ingress network has none, because tasks must not find each other on it."""
        network = self.networks.get(network_id)
        return None if network is not None and network.spec.ingress else self._names.get(network_id)

    def _apply_one(self, change: AssignmentChange) -> Iterable[str]:
        removal = change.action == AssignmentChange.ACTION_REMOVE
        kind = change.WhichOneof("item")
        if kind == "network":
            return self._set_network(change.network, removal)
        if kind == "peer":
            return self._set_peer(change.peer, removal)
        return self._set_service(change.service, removal)

    def _set_network(self, network: Network, removal: bool) -> Iterable[str]:
        if removal:
            return [network.id] if self.networks.pop(network.id, None) is not None else []
        if self.networks.get(network.id) == network:
            return []
        self.networks[network.id] = network
        return [network.id]

    def _set_peer(self, peer: NetworkPeer, removal: bool) -> Iterable[str]:
        if not removal:
            peer = _usable(peer)
        old = self._peers.get(peer.network_id, {}).get(peer.task_id)
        if (removal and old is None) or (not removal and old == peer):
            return []
        peers = self._peers.setdefault(peer.network_id, {})
        names = self._names.setdefault(peer.network_id, NameTable())
        names.change_peer(old, None if removal else peer)
        if removal:
            del peers[peer.task_id]
        else:
            peers[peer.task_id] = peer
        return [peer.network_id]

    def _set_service(self, service: NetworkService, removal: bool) -> Iterable[str]:
        old = self._services.get(service.network_id, {}).get(service.service_id)
        if (removal and old is None) or (not removal and old == service):
            return []
        services = self._services.setdefault(service.network_id, {})
        names = self._names.setdefault(service.network_id, NameTable())
        if old is not None:
            names.remove_service(old)
        if removal:
            del services[service.service_id]
        else:
            services[service.service_id] = service
            names.add_service(service)
        return [service.network_id]

    def _retain(self, changes: list[AssignmentChange]) -> set[str]:
        """Remove everything that is missing from the full assignment `changes`."""
        networks, peers, services = set(self.local), set(), set()
        for change in changes:
            if change.action == AssignmentChange.ACTION_REMOVE:
                continue
            kind = change.WhichOneof("item")
            if kind == "network":
                networks.add(change.network.id)
            elif kind == "peer":
                peers.add((change.peer.network_id, change.peer.task_id))
            else:
                services.add((change.service.network_id, change.service.service_id))
        touched: set[str] = set()
        for network in [network for network in self.networks.values() if network.id not in networks]:
            touched.update(self._set_network(network, removal=True))
        for peer in [peer for of in self._peers.values() for peer in of.values()]:
            if (peer.network_id, peer.task_id) not in peers and peer.network_id not in self.local:
                touched.update(self._set_peer(peer, removal=True))
        for service in [service for of in self._services.values() for service in of.values()]:
            if (service.network_id, service.service_id) not in services:
                touched.update(self._set_service(service, removal=True))
        return touched


def _is_usable(node: WanNode) -> bool:
    addresses = (node.vtep, node.open_address, node.local_address)
    return bool(node.vtep) and is_tunnel_key(node.key) and all(node_address(one) == one for one in addresses)


def _usable(peer: NetworkPeer) -> NetworkPeer:
    """Return the peer without invalid values. They come from other nodes and would end up in the kernel's tables."""
    vtep = node_address(peer.vtep)
    addresses = [one for one in peer.addresses if _is_interface(one)]
    keys = [key for key in peer.tunnel_keys if is_tunnel_key(key)]
    if (vtep, len(addresses), len(keys)) == (peer.vtep, len(peer.addresses), len(peer.tunnel_keys)):
        return peer
    _log.warning("ignoring a peer with invalid addresses or keys", network=peer.network_id, peer=peer.node_id)
    result = copy.deepcopy(peer)
    result.vtep = vtep
    del result.addresses[:], result.tunnel_keys[:]
    result.addresses.extend(addresses)
    result.tunnel_keys.extend(keys)
    return result


@lru_cache(maxsize=65536)
def _is_interface(text: str) -> bool:
    address, _, length = text.partition("/")
    try:
        packed = packed_address(address)
        if length.isascii() and length.isdigit():
            return int(length) <= 8 * len(packed)
        # The address has no prefix length, or has a netmask instead.
        ipaddress.ip_interface(text)
        return True
    except ValueError:
        return False
