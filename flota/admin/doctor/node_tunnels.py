"""Evaluates the tunnels between nodes, for `network doctor`. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from flota.admin.doctor.result import CheckResult, failure, warning
from flota.specs.networks.node_reach import (
    TUNNEL_PORT,
    data_path_of,
    has_tunnels,
    is_hidden,
    is_inside,
    is_plain,
    open_address_of,
    requires_tunnels,
)
from flota.specs.networks.required_tunnels import cuts
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState, NodeTunnels

_TURN_ON = f"let UDP {TUNNEL_PORT} through between nodes, then flota swarm update --node-tunnels"


def node_tunnels(nodes: Sequence[Node], policy: NodeTunnels.ValueType) -> Iterator[CheckResult]:
    """Report tunnels that are down, nodes that cannot have tunnels, and a swarm that should enable them."""
    up = {node.id: node for node in nodes if node.status.state != NodeState.NODE_STATE_DOWN}
    if len(up) < 2 or all(is_plain(node, policy) for node in up.values()):
        return
    yield from _with_tunnels(up, policy) if has_tunnels(policy) else _without_tunnels(up, policy)


def cut_off(nodes: Iterable[Node], policy: NodeTunnels.ValueType) -> Iterator[CheckResult]:
    """Nodes that lack the required tunnels."""
    for cut in cuts(nodes, policy):
        yield failure("tunnels", cut.cause, cut.remedy)


def _without_tunnels(up: Mapping[str, Node], policy: NodeTunnels.ValueType) -> Iterator[CheckResult]:
    """Warn about nodes that may need tunnels, in a swarm that has tunnels turned off.

    NAT is only a warning, because a route may bypass it. Without such a route, the network probes report a failure.
    """
    for node in filter(is_hidden, up.values()):
        what = f"it is behind a router ({data_path_of(node)}, seen as {node.status.address}), and tunnels are off"
        yield warning(f"node {node.description.hostname}", what, f"{_TURN_ON} required")
    if policy == NodeTunnels.NODE_TUNNELS_UNSPECIFIED and not all(is_inside(n) or is_hidden(n) for n in up.values()):
        yield warning(
            "tunnels",
            "plain networks are not encrypted between public addresses",
            f"{_TURN_ON} optional (see docs/reference/clouds.md); or off, to keep it so",
        )


def _with_tunnels(up: Mapping[str, Node], policy: NodeTunnels.ValueType) -> Iterator[CheckResult]:
    is_required = requires_tunnels(policy)
    yield from cut_off(up.values(), policy)
    for node in up.values():
        name, reach = node.description.hostname, node.description.reach
        if not reach.HasField("key") and not is_required:
            remedy = "install wireguard-tools and wireguard-go"
            harm = "its traffic with other places is not encrypted, and does not pass home routers"
            yield warning(f"node {name}", f"it has no tunnels: {harm}", remedy)
        for other in (up[node_id] for node_id in reach.unreached if node_id in up):
            effect = "traffic takes the relay, if both reach that" if is_required else "traffic is not encrypted"
            yield failure(
                f"tunnel {name} → {other.description.hostname}",
                f"it is down: {effect}",
                f"let UDP {TUNNEL_PORT} through to {open_address_of(other)}; no other program or service may use it",
            )
