"""Where tasks of plain networks reach each other while some nodes lack the required tunnels. Pure.

Nodes then form two sides that send each other nothing. New tasks keep to the side that has most tasks, so neither a
join nor a node's loss of WireGuard splits an application that works. The other side is only the last choice: a task
may need a node there, for its volume or by a constraint.
"""

from collections.abc import Callable, Collection

from flota.specs.networks.required_tunnels import ALONE, Standing, standing_of
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState, NodeTunnels

_FAR, _BARE = Standing(is_inside=False), Standing(has_key=False)


class Sides:
    """The ready nodes by their standing."""

    def __init__(self) -> None:
        self._nodes: dict[Standing, set[str]] = {one: set() for one in (Standing(), _FAR, _BARE, ALONE)}

    def put(self, node: Node, policy: NodeTunnels.ValueType) -> None:
        """A node is new or has changed, or the policy has."""
        self.remove(node.id)
        if node.status.state == NodeState.NODE_STATE_READY:
            self._nodes[standing_of(node, policy)].add(node.id)

    def remove(self, node_id: str) -> None:
        """No error if it is not there."""
        for ids in self._nodes.values():
            ids.discard(node_id)

    def last_choice(self, tasks_on: Callable[[str], int], is_cut_off: Callable[[str], bool]) -> set[str]:
        """The nodes that are apart from the side with most tasks, or else most nodes, or else with WireGuard."""
        both, far, bare, alone = self._nodes.values()
        if not alone and not (far and bare):
            return set()

        def weight(side: Collection[str]) -> tuple[int, int]:
            return sum(map(tasks_on, side)), len(side)

        sides: list[set[str]] = [both | far, both | bare, *({one} for one in alone if not is_cut_off(one))]
        chosen = max(sides, key=weight)
        return (both | far | bare | alone) - chosen
