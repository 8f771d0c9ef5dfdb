"""Definitions for rolling reboots, shared by the managers and the CLI."""

from collections.abc import Iterable

from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import NodeRole

# In seconds: the default timeout of each reboot phase, and the default length of a maintenance window.
DEFAULT_TIMEOUT, DEFAULT_WINDOW = 900, 7200


def is_pending(node: Node) -> bool:
    """Whether the node's reboot is queued or in progress."""
    return NodeReboot.PHASE_QUEUED <= node.reboot.phase <= NodeReboot.PHASE_RETURNING


def has_booted(node: Node) -> bool:
    """Whether the node has booted since its reboot was requested."""
    return node.description.boot_id not in ("", node.reboot.boot_id)


def is_expected_back(node: Node) -> bool:
    """Whether the node is expected to be unreachable because the leader is rebooting it."""
    return node.reboot.phase in (NodeReboot.PHASE_REBOOTING, NodeReboot.PHASE_RETURNING)


def needs_reboot(node: Node) -> bool:
    """Whether the node reports that it requires a reboot.

    False if the node still reported that right after its last reboot, because a second reboot would not help.
    """
    return node.description.reboot_required and not node.reboot.flag_survived


def in_order(nodes: Iterable[Node], last_id: str) -> list[Node]:
    """Sort nodes for rebooting: workers first (a bad kernel does less harm on them), then managers, then `last_id`."""
    return sorted(nodes, key=lambda one: (one.id == last_id, one.role == NodeRole.NODE_ROLE_MANAGER, node_name(one)))


def phase_word(reboot: NodeReboot) -> str:
    """`queued`, `moving` and so on; empty for a node that has never been queued."""
    is_known = reboot.phase and reboot.phase in NodeReboot.Phase.values()
    return NodeReboot.Phase.Name(reboot.phase).removeprefix("PHASE_").lower() if is_known else ""
