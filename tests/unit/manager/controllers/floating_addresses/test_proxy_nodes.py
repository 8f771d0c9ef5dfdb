"""While routes exist, floating addresses prefer nodes with a working reverse proxy."""

from flota.manager.controllers.floating_addresses.loop import _with_proxies
from flota.v1.objects_pb2 import Cluster, Node


def test_nodes_without_a_reverse_proxy_hold_addresses_only_as_a_fallback() -> None:
    cluster = Cluster()
    cluster.spec.front_door_constraints.append("node.hostname!=inner")
    cluster.spec.floating_addresses.append("10.0.0.9/24")
    nodes = [
        Node(id=name, description={"hostname": name, "subnets": ["10.0.0.0/24"]}) for name in ("edge", "inner", "bare")
    ]
    nodes[2].description.door_trouble = "haproxy is not installed"
    assert [node.id for node in _with_proxies(nodes, cluster)] == ["edge"]
    assert [node.id for node in _with_proxies(nodes[1:], cluster)] == ["inner", "bare"], "published ports still answer"
