"""Keeps the MAC addresses of nodes distinct. No I/O.

Four bytes of a node's overlay MAC are derived from its IP address, and two IPv6 addresses can yield the same bytes,
such as fd00:0:0:4::1 and fd00::5. In a collision, the oldest node keeps the derived bytes, and the others get four
bytes of a hash. The result depends only on the store, so it is the same under every leader.
"""

import hashlib

from flota.specs.networks.mac_addresses import four_bytes
from flota.specs.networks.node_addresses import node_address
from flota.specs.sort_keys import creation_order
from flota.v1.objects_pb2 import Node


class NodeMacs:
    """The nodes with IPv6 addresses, grouped by their derived MAC bytes."""

    def __init__(self) -> None:
        # MAC bytes → node id → (the node's creation time, its address).
        self._groups: dict[bytes, dict[str, tuple[tuple[int, int], str]]] = {}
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
            group[node.id] = creation_order(node.meta), vtep
        return others

    def suffix_of(self, node_id: str) -> int:
        """See NetworkPeer.node_mac_suffix."""
        if (key := self._group_of.get(node_id)) is None:
            return 0
        (_, vtep), (_, first) = self._groups[key][node_id], min(self._groups[key].values())
        if vtep == first:
            return 0
        return int.from_bytes(hashlib.sha256(vtep.encode()).digest()[:4], "big") or 1
