"""Checks whether the tunnels between nodes can be turned on."""

from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition
from flota.specs.networks.node_reach import has_tunnels, is_plain, requires_tunnels
from flota.specs.nodes.node_names import node_name
from flota.v1.types_pb2 import NodeTunnels


def check_tunnels(tx: Transaction, wanted: NodeTunnels.ValueType, before: NodeTunnels.ValueType) -> None:
    """Raise FailedPrecondition if tunnels are turned on while a node cannot use them.

    Such a node would be cut off, or send packets that are too large for the other nodes' tasks. Changing to a less
    strict tunnel mode is always allowed.
    """
    if wanted in (NodeTunnels.NODE_TUNNELS_UNSPECIFIED, before):
        return
    if wanted != NodeTunnels.NODE_TUNNELS_ALWAYS and (not has_tunnels(wanted) or requires_tunnels(before)):
        return
    nodes = [node for node in tx.nodes if node.description.engine.version]
    if len(nodes) < 2 or all(is_plain(node, wanted) for node in nodes):
        return
    lacking = sorted(node_name(node) for node in nodes if not node.description.reach.HasField("key"))
    if lacking:
        raise FailedPrecondition(
            f"tunnels cannot be turned on while nodes lack WireGuard: {', '.join(lacking)} (run flota doctor there)"
        )
