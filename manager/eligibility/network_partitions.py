"""Keeps tasks of unencrypted networks together while some nodes lack the required tunnels. Pure.

The nodes then form two partitions that exchange no traffic. New tasks go to the partition with the most tasks, so
neither a join nor a node's loss of WireGuard splits a working application. The other partition is the last choice, but
is not excluded, since a volume or constraint may require a node there.
"""

from collections.abc import Callable, Collection

from flota.specs.networks.required_tunnels import ALONE, Standing, standing_of
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState, NodeTunnels

_FAR, _BARE = Standing(is_inside=False), Standing(has_key=False)


class Sides:
    """The ready nodes, grouped by whether they have a WireGuard key and are on the private network."""

    def __init__(self) -> None:
        self._nodes: dict[Standing, set[str]] = {one: set() for one in (Standing(), _FAR, _BARE, ALONE)}

    def put(self, node: Node, policy: NodeTunnels.ValueType) -> None:
        """Record a new or changed node, or a changed policy."""
        self.remove(node.id)
        if node.status.state == NodeState.NODE_STATE_READY:
            self._nodes[standing_of(node, policy)].add(node.id)

    def remove(self, node_id: str) -> None:
        """Remove a node, if it is present."""
        for ids in self._nodes.values():
            ids.discard(node_id)

    def last_choice(self, tasks_on: Callable[[str], int], is_cut_off: Callable[[str], bool]) -> set[str]:
        """Return the nodes outside the preferred partition.

        The partition with the most tasks is preferred. Ties go to the one with more nodes, then the one with WireGuard.
        """
        both, far, bare, alone = self._nodes.values()
        if not alone and not (far and bare):
            return set()

        def weight(side: Collection[str]) -> tuple[int, int]:
            return sum(map(tasks_on, side)), len(side)

        sides: list[set[str]] = [both | far, both | bare, *({one} for one in alone if not is_cut_off(one))]
        chosen = max(sides, key=weight)
        return (both | far | bare | alone) - chosen
