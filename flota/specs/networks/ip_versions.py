"""VXLAN connects only nodes whose data path addresses have the same IP version. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

from flota.specs.nodes.node_names import node_name
from flota.specs.sort_keys import creation_order
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeRole


class Mismatch(NamedTuple):
    cause: str
    remedy: str


def mismatch_at_join(node: Node, nodes: Iterable[Node]) -> Mismatch | None:
    """Compare a new node's IP version with one manager only, because many nodes may join at once."""
    manager = next((one for one in nodes if _is_manager(one) and one.id != node.id), None)
    return None if manager is None else mismatch([manager, node])


def _is_manager(node: Node) -> bool:
    return node.role == NodeRole.NODE_ROLE_MANAGER


def mismatch(nodes: Iterable[Node]) -> Mismatch | None:
    """Report the nodes whose IP version differs from that of most managers or, on a tie, of the oldest node."""
    by_version: dict[int, list[Node]] = {4: [], 6: []}
    for node in nodes:
        if address := node.description.data_path_address:
            by_version[6 if ":" in address else 4].append(node)
    if not all(by_version.values()):
        return None

    def rank(version: int) -> tuple[int, tuple[int, int]]:
        oldest = min(creation_order(one.meta) for one in by_version[version])
        return -sum(map(_is_manager, by_version[version])), oldest

    rare, usual = sorted(by_version, key=rank, reverse=True)
    return Mismatch(
        f"overlay traffic uses IPv{rare} on {', '.join(sorted(map(node_name, by_version[rare])))} and IPv{usual} on "
        "the other nodes: unencrypted networks do not connect them",
        f"there: flota swarm leave, and join again with an IPv{usual} address as --data-path-addr",
    )
