"""Where each node gets a registry's layer from, so that the registry serves it about once. Pure; nothing is stored.

Nodes that claim a layer form a binary tree in the order of their claims: the first asks the registry, and every other
one its parent, which passes the layer on while it arrives. A node is only ever sent to earlier ones, so no two wait for
each other. Claims are never withdrawn: a node that has given up or removed the layer says so when it is asked.
"""

from collections.abc import Iterator

# Claims of all layers together; the layers that were claimed longest ago are forgotten.
MAX_CLAIMS = 100_000


class LayerClaims:
    """The claims made to this leader."""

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
