"""Findings about the IP versions of nodes and networks."""

from flota.admin.doctor.addresses import mixed_versions, without_ipv6
from flota.v1.checks_pb2 import NetworkReport
from flota.v1.objects_pb2 import Network, Node
from flota.v1.types_pb2 import NODE_ROLE_MANAGER


def nodes(*addresses: str) -> list[Node]:
    return [
        Node(
            id=f"n{n}", meta={"created_at": {"seconds": n}}, description={"hostname": f"n{n}", "data_path_address": one}
        )
        for n, one in enumerate(addresses)
    ]


def test_the_node_with_the_other_ip_version_is_named() -> None:
    assert list(mixed_versions(nodes("fd00::1", "fd00::2", ""))) == []
    [found] = mixed_versions(nodes("fd00::1", "10.0.0.1", "fd00::2"))
    assert (found.verdict, found.what.partition(" and ")[0]) == ("failure", "overlay traffic uses IPv4 on n1")


def test_the_ip_version_of_the_managers_takes_precedence() -> None:
    manager, *workers = nodes("fd00::1", "10.0.0.1", "10.0.0.2")
    manager.role, manager.meta.created_at.seconds = NODE_ROLE_MANAGER, 9
    [found] = mixed_versions([manager, *workers])
    assert "IPv4 on n1, n2 and" in found.what


def test_an_ingress_network_without_ipv6_matters_only_to_ipv6_nodes() -> None:
    networks = [
        Network(id=name, spec={"annotations": {"name": name}, "ingress": name == "in"}) for name in ("in", "six")
    ]
    reports = [NetworkReport(node_id="n0", ipv4_only_network_ids=["in", "six"])]
    assert [one.area for one in without_ipv6(nodes("10.0.0.1"), networks, reports)] == ["network six"]
    assert [one.area for one in without_ipv6(nodes("fd00::1"), networks, reports)] == ["network in", "network six"]
