"""Plans the probes of a network check: trial networks, and the underlay paths between nodes. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network

from flota.manager.dispatcher.networks.node_macs import NodeMacs
from flota.manager.dispatcher.networks.peers import endpoint_of, node_peer
from flota.manager.dispatcher.networks.wan_nodes import vtep_of
from flota.manager.ipam.networks import FIRST_VNI
from flota.manager.store import ReadTables
from flota.specs.networks.network_options import ENCRYPTED_OPTION
from flota.specs.networks.node_reach import data_path_of, is_hidden, is_inside, requires_tunnels
from flota.specs.networks.required_tunnels import are_apart
from flota.specs.task_states import is_ready
from flota.v1.checks_pb2 import CheckedPath, CheckedTrial, HeldTrial, HoldTrialRequest
from flota.v1.objects_pb2 import Network, Node
from flota.v1.types_pb2 import NodeTunnels

_PLAIN, _ENCRYPTED = "trialplain", "trialencrypted"
# A documentation range (RFC 5737). The networks are internal, so any range would do.
_SUBNET = IPv4Network("192.0.2.0/24")


def trial_networks(
    nodes: Sequence[Node],
    tunnels: NodeTunnels.ValueType = NodeTunnels.NODE_TUNNELS_UNSPECIFIED,
    swarm: Iterable[Node] = (),
) -> HoldTrialRequest:
    """Return a plain and an encrypted trial network for at most 250 nodes. Only nodes with WireGuard join the latter.

    `swarm` must list all nodes, because their MACs depend on each other.
    """
    macs = NodeMacs()
    for node in swarm:
        macs.set_node(node, vtep_of(node, tunnels))
    request = HoldTrialRequest()
    for number, network_id in enumerate((_PLAIN, _ENCRYPTED), 1):
        network = Network(id=network_id, vni=FIRST_VNI - number)
        network.spec.annotations.name, network.spec.driver.name, network.spec.internal = network_id, "overlay", True
        if network_id == _ENCRYPTED:
            network.spec.driver.options[ENCRYPTED_OPTION] = ""
        network.ipam.add(subnet=str(_SUBNET))
        request.networks.append(network)
        for host, node in enumerate(nodes, 1):
            if network_id == _PLAIN or node.description.tunnel_keys:
                endpoint = endpoint_of(node, vtep_of(node, tunnels), macs)
                peer = node_peer(network_id, node.id, endpoint, lambda one: one == _ENCRYPTED)
                peer.addresses.append(f"{_SUBNET[host]}/{_SUBNET.prefixlen}")
                request.peers.append(peer)
    return request


def as_seen_by(
    node: Node, request: HoldTrialRequest, nodes: Sequence[Node], tunnels: NodeTunnels.ValueType
) -> HoldTrialRequest:
    """Return the request for `node`.

    As on real networks, a peer without tunnel keys is omitted if the two nodes need a tunnel but cannot have one.
    """
    apart = {one.id for one in nodes if are_apart(node, one, tunnels)}
    peers = [peer for peer in request.peers if peer.tunnel_keys or peer.node_id not in apart]
    return HoldTrialRequest(networks=request.networks, peers=peers)


def trials_of(
    node_id: str, request: HoldTrialRequest, held: Mapping[str, Sequence[HeldTrial]]
) -> Iterator[CheckedTrial]:
    """Yield the paths that a node must probe. `held` maps node ids to the trial networks they joined, with the MTUs."""
    mtus = {(node, one.network_id): one.mtu for node, some in held.items() for one in some if not one.error}
    for peer in request.peers:
        here, there = mtus.get((node_id, peer.network_id)), mtus.get((peer.node_id, peer.network_id))
        if here and there and peer.node_id != node_id:
            yield CheckedTrial(
                network_id=peer.network_id,
                encrypted=peer.network_id == _ENCRYPTED,
                node_id=peer.node_id,
                address=peer.addresses[0].partition("/")[0],
                mtu=min(here, there),
            )


def failed_trials(held: Sequence[HeldTrial]) -> Iterator[CheckedTrial]:
    """Yield the trial networks that a node failed to join."""
    for one in held:
        if one.error:
            yield CheckedTrial(network_id=one.network_id, encrypted=one.network_id == _ENCRYPTED, error=one.error)


def may_probe(node: Node, target: Node, tunnels: NodeTunnels.ValueType) -> bool:
    """Whether `node` can reach the target at its address.

    If the nodes are in different private networks, the target's address would lead to an unrelated machine.
    """
    if node.id == target.id or not data_path_of(target):
        return False
    has_keys = all(one.description.reach.HasField("key") for one in (node, target))
    return is_open(target, node) or (has_keys and requires_tunnels(tunnels))


def is_open(target: Node, to: Node) -> bool:
    """Whether `to` can reach the target at its own address, without a tunnel."""
    return bool(data_path_of(target)) and not is_hidden(target) and (is_inside(to) or not is_inside(target))


def without_passing_tasks(paths: Iterable[CheckedPath], tables: ReadTables) -> list[CheckedPath]:
    """Drop the unanswered paths from or to a task that has stopped or is stopping."""

    def counts(path: CheckedPath) -> bool:
        asker = tables.tasks.get(path.task_id)
        if asker is None or not is_ready(asker):
            return False
        ready_tasks = filter(is_ready, tables.tasks.by("node", path.node_id))
        places = (place for task in ready_tasks for place in task.networks if place.network_id == path.network_id)
        return any(one.partition("/")[0] == path.address for place in places for one in place.addresses)

    return [path for path in paths if path.round_trip_seconds or counts(path)]
