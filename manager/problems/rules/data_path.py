"""Paths between nodes that lose traffic, as the nodes' probes find them (overlay/data_path)."""

from flota.base import conditions
from flota.manager.problems.model import CRITICAL, Code, Findings, View, whole_swarm
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

_MAX_NAMED = 5

PATH_LOSS = Code(
    conditions.Code.PATH_LOSS.value,
    "network",
    CRITICAL,
    meaning="Full-size probes from one node to tasks of another have been lost for about 20 seconds, while both nodes "
    "reach the managers. Published ports, routes and connections between services lose traffic on that path. A node "
    "with several such paths has one problem that names the other ends.",
    remedy="`flota network doctor` tells a firewall from a wrong MTU. Open UDP port 4789 between the nodes, and the "
    "WireGuard ports for encrypted networks. If only large packets are lost, lower the MTU of the nodes' interfaces, "
    "and restart flota there.",
)


@whole_swarm("node", every=3600)
def lossy_paths(view: View) -> Findings:
    """Report each lossy path once, although both of its ends usually report it."""
    nodes: dict[str, Node] = {}
    # For each end of a path: the other ends, with the causes.
    ends: dict[str, dict[str, str]] = {}
    for node in view.store.nodes:
        for condition in node.description.conditions:
            other = view.store.nodes.get(condition.subject) if condition.code == PATH_LOSS.name else None
            if other is None or other.id == node.id or _is_down(node) or _is_down(other):
                continue
            if not (_is_ready(node) and _is_ready(other)):
                # A node is registering again, after a restart or with a new leader.
                yield from map(PATH_LOSS.undecided, (node, other))
            else:
                nodes |= {node.id: node, other.id: other}
                ends.setdefault(node.id, {})[other.id] = condition.cause
                ends.setdefault(other.id, {}).setdefault(node.id, condition.cause)
    named: set[str] = set()
    # The node with the most lossy paths is the likely cause.
    for node_id in sorted(ends, key=lambda one: (-len(ends[one]), node_name(nodes[one]), one)):
        named.add(node_id)
        if others := sorted((node_name(nodes[one]), cause) for one, cause in ends[node_id].items() if one not in named):
            names = ", ".join(name for name, _ in others[:_MAX_NAMED])
            more = f" and {len(others) - _MAX_NAMED} more" if len(others) > _MAX_NAMED else ""
            text = f"traffic between node {node_name(nodes[node_id])} and {names}{more} is lost: {others[0][1]}"
            yield PATH_LOSS.problem(nodes[node_id], text, "flota network doctor")


def _is_ready(node: Node) -> bool:
    return node.status.state == NodeState.NODE_STATE_READY


def _is_down(node: Node) -> bool:
    return node.status.state == NodeState.NODE_STATE_DOWN
