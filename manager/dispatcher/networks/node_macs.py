"""Keeps the MACs of nodes distinct. No I/O.

A node's MAC on overlay networks has four bytes that follow from its address, and two IPv6 addresses may give the same
four: fd00:0:0:4::1 and fd00::5 do. Nodes of earlier releases keep them, as they can use no others; if there is
none, the oldest node does. The others get four bytes of a hash. The result depends on the store only, so every leader
comes to the same one.
"""

import hashlib

from flota.specs.sort_keys import creation_order
from flota.v1 import features
from flota.v1.mac_addresses import four_bytes
from flota.v1.node_addresses import node_address
from flota.v1.objects_pb2 import Node


class NodeMacs:
    """The nodes with IPv6 addresses, grouped by the bytes that those give."""

    def __init__(self) -> None:
        # Bytes → node → (whether it can use other bytes, when it was created, its address).
        self._groups: dict[bytes, dict[str, tuple[bool, tuple[int, int], str]]] = {}
        self._group_of: dict[str, bytes] = {}

    def set_node(self, node: Node, vtep: str) -> set[str]:
        """Note a node's address, "" if the node is gone. Returns the other nodes whose MACs may have changed."""
        others: set[str] = set()
        if (key := self._group_of.pop(node.id, None)) is not None:
            del self._groups[key][node.id]
            others.update(self._groups[key])
            if not others:
                del self._groups[key]
        if ":" in node_address(vtep):
            key = self._group_of[node.id] = four_bytes(vtep)
            group = self._groups.setdefault(key, {})
            others.update(group)
            group[node.id] = features.supports(node, features.ASSIGNED_MACS), creation_order(node.meta), vtep
        return others

    def suffix_of(self, node_id: str) -> int:
        """See NetworkPeer.node_mac_suffix."""
        if (key := self._group_of.get(node_id)) is None:
            return 0
        (can_change, _, vtep), (*_, first) = self._groups[key][node_id], min(self._groups[key].values())
        if vtep == first or not can_change:
            return 0
        return int.from_bytes(hashlib.sha256(vtep.encode()).digest()[:4], "big") or 1
