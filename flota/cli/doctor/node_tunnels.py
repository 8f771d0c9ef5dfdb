"""Evaluates what nodes in several places report of their tunnels, for `network doctor`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from flota.cli.doctor.finding import Finding, failure, warning
from flota.v1.node_reach import TUNNEL_PORT, is_inside, open_address_of
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState


def node_tunnels(nodes: Sequence[Node]) -> Iterator[Finding]:
    """Silent tunnels, and nodes that cannot have any."""
    up = {node.id: node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN}
    if len(up) < 2 or all(map(is_inside, up.values())):
        return
    for node in up.values():
        name, reach = node.description.hostname, node.description.reach
        if not reach.HasField("key"):
            remedy = "install wireguard-tools and wireguard-go" if node.description.HasField("reach") else "upgrade it"
            harm = "its traffic with other places is not encrypted, and does not pass home routers"
            yield warning(f"node {name}", f"it has no tunnels: {harm}", remedy)
        for other in (up[node_id] for node_id in reach.unreached if node_id in up):
            yield failure(
                f"tunnel {name} → {other.description.hostname}",
                "it is silent: traffic takes the relay, or no tunnel at all",
                f"let UDP {TUNNEL_PORT} through to {open_address_of(other)}",
            )
