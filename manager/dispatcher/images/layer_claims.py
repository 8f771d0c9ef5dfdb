"""Chooses each node's source for a layer, so that the registry serves it about once. Pure, and kept only in memory.

Nodes that claim a layer form a binary tree in the order of their claims. The first node pulls from the registry. Every
other node pulls from its parent, which forwards the layer as it arrives. A node is only sent to earlier claimants, so
two nodes never wait for each other. Claims are never withdrawn: a node that no longer has the layer reports that when
asked.
"""

from collections.abc import Iterator

# The limit on claims across all layers. The least recently claimed layers are evicted.
MAX_CLAIMS = 100_000


class LayerClaims:
    """Tracks which nodes have claimed each layer under this leader."""

    def __init__(self) -> None:
        # Registry and digest → nodes, in the order of their first claims.
        self._claims: dict[tuple[str, str], list[str]] = {}
        self._count = 0

    def claim(self, registry: str, digest: str, node_id: str) -> Iterator[str]:
        """The nodes that claimed the layer before this one: its parent, then the others, latest first."""
        nodes = self._claims[registry, digest] = self._claims.pop((registry, digest), [])
        if node_id not in nodes:
            nodes.append(node_id)
            self._count += 1
        while self._count > MAX_CLAIMS:
            self._count -= len(self._claims.pop(next(iter(self._claims))))
        return _earlier(nodes, nodes.index(node_id))


def _earlier(nodes: list[str], place: int) -> Iterator[str]:
    if place:
        parent = (place - 1) // 2
        yield nodes[parent]
        yield from (nodes[one] for one in reversed(range(place)) if one != parent)
