"""How messages and tables name a node."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.objects_pb2 import Node


def node_name(node: Node) -> str:
    """Return the node's hostname, or its id if it has not reported one."""
    return node.description.hostname or node.id
