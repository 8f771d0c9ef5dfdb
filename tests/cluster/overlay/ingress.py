"""Nodes that take part in the ingress network."""

from flota.v1.dispatcher_pb2 import NetworkPeer
from tests.cluster.overlay.machines import Node, network

INGRESS, APP = network(0, "ingress", ingress=True), network(1, "app")


def takes_part(node: Node) -> NetworkPeer:
    """Add a node to the routing mesh, with or without a task."""
    return NetworkPeer(network_id=INGRESS.id, task_id=node.node_id, node_id=node.node_id, vtep=node.address)
