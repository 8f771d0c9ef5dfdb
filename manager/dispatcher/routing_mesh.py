"""The routing mesh: which nodes need the ingress network, and which are peers on it. Pure.

Published ports answer on all nodes. While any service publishes a port in ingress mode, every node that is not DOWN
therefore holds the ingress network, and every entry node (entry_nodes.py) is a peer on it.
"""

from collections.abc import Callable

from flota.manager.dispatcher.holds import Holds
from flota.manager.dispatcher.networks.entry_nodes import EntryNodes
from flota.v1.objects_pb2 import Network, Node


class RoutingMesh:
    """`set_peer(node_id, is_peer)` adds, updates or removes a node's peer on the ingress network."""

    def __init__(self, holds: Holds, set_peer: Callable[[str, bool], None]) -> None:
        self._holds = holds
        self._set_peer = set_peer
        # The id of the ingress network; empty if there is none.
        self.ingress = ""
        self._publishing_services: set[str] = set()
        self._serving_nodes: set[str] = set()
        self._entries = EntryNodes()

    def can_serve(self, node_id: str) -> bool:
        """Whether the node can serve published ports."""
        return node_id in self._serving_nodes

    def includes(self, node_id: str) -> bool:
        """Whether the mesh exists, and the node is part of it."""
        return bool(self._publishing_services) and self.can_serve(node_id)

    def set_network(self, network: Network, removed: bool) -> bool:
        """Track the ingress network once it has a subnet. Return whether `ingress` has changed."""
        if network.id == self.ingress and removed:
            self._dissolve()
            self.ingress = ""
            return True
        if network.spec.ingress and network.ipam and not removed and not self.ingress:
            self.ingress = network.id
            return True
        return False

    def set_node(self, node: Node, vtep: str, can_serve: bool) -> None:
        """Update a node. An empty `vtep` removes it."""
        for node_id in self._entries.set_node(node, vtep):
            if self._publishing_services:
                self._set_peer(node_id, node_id in self._entries)
        if can_serve != self.can_serve(node.id):
            self._serving_nodes ^= {node.id}
            if self._publishing_services:
                change = self._holds.hold if can_serve else self._holds.release
                change(node.id, ("network", self.ingress))

    def set_service(self, service_id: str, is_publishing: bool) -> None:
        """Record whether the service publishes a port. The mesh exists only while some service does."""
        if is_publishing and service_id not in self._publishing_services:
            self._publishing_services.add(service_id)
            if len(self._publishing_services) == 1:
                self._form()
        elif not is_publishing and service_id in self._publishing_services:
            if len(self._publishing_services) == 1:
                self._dissolve()
            self._publishing_services.discard(service_id)

    def _form(self) -> None:
        for node_id in self._entries:
            self._set_peer(node_id, True)
        for node_id in sorted(self._serving_nodes):
            self._holds.hold(node_id, ("network", self.ingress))

    def _dissolve(self) -> None:
        if not self._publishing_services:
            return
        for node_id in self._entries:
            self._set_peer(node_id, False)
        for node_id in sorted(self._serving_nodes):
            self._holds.release(node_id, ("network", self.ingress))
        self._publishing_services.clear()
