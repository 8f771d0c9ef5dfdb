"""The node information that is distributed while any node needs tunnels. No I/O.

Every tunnel-capable node then holds the key ("wan_node", id) of every such node. While a node is outside the managers'
private network, one of them is the relay.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator

from flota.manager.dispatcher.networks.reverse_proxies import Key
from flota.specs.networks.node_reach import (
    data_path_of,
    has_tunnels,
    is_hidden,
    is_inside,
    is_plain,
    open_address_of,
    requires_tunnels,
    tunnel_address_of,
)
from flota.v1.dispatcher_pb2 import AssignmentChange, WanNode
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState, NodeTunnels


def vtep_of(node: Node, policy: NodeTunnels.ValueType) -> str:
    """Return the node's VXLAN address. A node behind NAT gets a tunnel address, since its own may not be unique."""
    is_own = bool(node.description.data_path_address) and not requires_tunnels(policy)
    if _takes_part(node, policy) and not is_own and is_hidden(node):
        return tunnel_address_of(node.id, 6 if ":" in node.description.reach.local_address else 4)
    return data_path_of(node)


def _takes_part(node: Node, policy: NodeTunnels.ValueType) -> bool:
    return node.description.reach.HasField("key") and has_tunnels(policy)


class WanNodes:
    """Tracks the WAN nodes. `touch` is called with the nodes to notify and the keys that changed."""

    def __init__(self, touch: Callable[[Collection[str], Iterable[Key]], None]) -> None:
        self._touch = touch
        self.policy = NodeTunnels.NODE_TUNNELS_UNSPECIFIED
        self._nodes: dict[str, WanNode] = {}
        self._tunnelled: set[str] = set()
        self._outside: set[str] = set()
        self._relay = ""
        # The nodes that can act as the relay, each mapped to whether it is a manager.
        self._candidates: dict[str, bool] = {}
        # The nodes that each node without a public address cannot reach, and the number of such reports per target.
        self._unreached: dict[str, tuple[str, ...]] = {}
        self._complaints: Counter[str] = Counter()

    def set_policy(self, policy: NodeTunnels.ValueType) -> bool:
        """Set the tunnel policy, and return whether it changed. If so, call `set_node` for every node."""
        before, self.policy = self.policy, policy
        return before != policy

    def vtep_of(self, node: Node) -> str:
        """Return the node's VXLAN address under the swarm's current policy."""
        return vtep_of(node, self.policy)

    def set_node(self, node: Node, removed: bool) -> None:
        """Handle a node that was added, changed or removed."""
        was_active, old = bool(self._tunnelled), self._nodes.get(node.id)
        new = self._wan_node_of(node) if not removed and _takes_part(node, self.policy) else None
        if new is None:
            self._nodes.pop(node.id, None)
        else:
            self._nodes[node.id] = new
        (self._tunnelled.add if new is not None and not new.inside else self._tunnelled.discard)(node.id)
        (self._outside.add if new is not None and not is_inside(node) else self._outside.discard)(node.id)
        self._note_relays(node, new)
        relay, self._relay = self._relay, self._best_relay()
        everything = was_active != bool(self._tunnelled)
        if everything:
            self._touch([*self._nodes, node.id], _keys([*self._nodes, node.id]))
        elif was_active:
            changed = {node.id} if old != new else set()
            self._touch(self._nodes, _keys(changed | ({relay, self._relay} if relay != self._relay else set())))
            if (old is None) != (new is None):
                self._touch([node.id], _keys([*self._nodes, node.id]))

    def complete(self, node_id: str) -> Iterator[AssignmentChange]:
        """Yield all WAN node entries that the node needs."""
        for other in self._nodes if self._tunnelled else ():
            yield from self.update(node_id, other)

    def update(self, node_id: str, other: str) -> Iterator[AssignmentChange]:
        """Yield the entry of `other` for the node, or nothing if the node should drop it."""
        if self._tunnelled and node_id in self._nodes and other in self._nodes:
            change = AssignmentChange(wan_node=self._nodes[other])
            change.wan_node.relay = other == self._relay
            yield change

    def _wan_node_of(self, node: Node) -> WanNode:
        reach, plain = node.description.reach, is_plain(node, self.policy)
        is_neighbour = is_inside(node) and not plain
        return WanNode(
            id=node.id,
            vtep=self.vtep_of(node),
            key=reach.key,
            open_address=open_address_of(node),
            local_address=reach.local_address,
            inside=plain,
            mtu=reach.mtu,
            required=requires_tunnels(self.policy),
            neighbour=is_neighbour,
            round_trip_ms=node.status.round_trip_ms if is_neighbour else 0,
        )

    def _note_relays(self, node: Node, wan_node: WanNode | None) -> None:
        self._candidates.pop(node.id, None)
        self._complaints.subtract(self._unreached.pop(node.id, ()))
        if wan_node is None or node.status.state == NodeState.NODE_STATE_DOWN:
            return
        if wan_node.open_address:
            self._candidates[node.id] = node.HasField("manager_status")
        else:
            self._unreached[node.id] = tuple(set(node.description.reach.unreached))
            self._complaints.update(self._unreached[node.id])

    def _best_relay(self) -> str:
        """Return the relay that most nodes reach. The current relay is preferred, since a change interrupts traffic."""
        if not self._outside:
            return ""
        if self._relay in self._candidates and not self._complaints[self._relay]:
            return self._relay
        return min(
            self._candidates,
            key=lambda one: (self._complaints[one], one != self._relay, not self._candidates[one], one),
            default="",
        )


def _keys(node_ids: Iterable[str]) -> list[Key]:
    return [("wan_node", node_id) for node_id in sorted(node_ids) if node_id]
