"""The nodes through which connections may enter the ingress network. Pure.

Other nodes keep a route to each entry node for replies. A node that is DOWN because it is unreachable remains an entry
node. Its kernel and reverse proxy may still accept connections if only its daemon or its link to the managers has
failed.
"""

from collections.abc import Iterator

from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState


class EntryNodes:
    """The set of entry nodes. Used by routing_mesh.py."""

    def __init__(self) -> None:
        self._vteps: dict[str, str] = {}
        # VXLAN endpoint → its nodes, and whether each is up.
        self._nodes_at: dict[str, dict[str, bool]] = {}

    def __contains__(self, node_id: str) -> bool:
        nodes = self._nodes_at.get(self._vteps.get(node_id, ""), {})
        # Exclude a DOWN node whose address another node now has. Its tunnel keys would displace that node's.
        return node_id in nodes and (nodes[node_id] or len(nodes) == 1)

    def __iter__(self) -> Iterator[str]:
        return (node_id for node_id in sorted(self._vteps) if node_id in self)

    def set_node(self, node: Node, vtep: str) -> list[str]:
        """Update a node, and return the nodes whose membership may have changed. An empty `vtep` removes the node."""
        affected = {node.id}
        if former := self._vteps.pop(node.id, ""):
            del self._nodes_at[former][node.id]
            affected.update(self._nodes_at[former])
            if not self._nodes_at[former]:
                del self._nodes_at[former]
        is_up = node.status.state != NodeState.NODE_STATE_DOWN
        if vtep and (is_up or node.status.HasField("silent_since")):
            self._vteps[node.id] = vtep
            self._nodes_at.setdefault(vtep, {})[node.id] = is_up
            affected.update(self._nodes_at[vtep])
        return sorted(affected)
