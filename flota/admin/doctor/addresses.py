"""Checks that nodes have the addresses that they advertise, and the IP versions that their networks need."""

from collections.abc import Iterable, Iterator, Sequence

from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.specs.networks.ip_versions import mismatch
from flota.specs.nodes.node_names import node_name
lazy from flota.v1.checks_pb2 import NetworkReport
lazy from flota.v1.local_pb2 import InfoResponse
lazy from flota.v1.objects_pb2 import Network, Node


def own_address(info: InfoResponse) -> Iterator[CheckResult]:
    """Check that this node has the addresses that it advertises, and that the managers know them."""
    for fault in info.address_faults:
        yield failure("address", fault.cause, fault.remedy)
    if info.node_address and not info.address_faults and not info.error:
        yield ok("address", f"{info.node_address}, as the managers know it")


def mixed_versions(nodes: Iterable[Node]) -> Iterator[CheckResult]:
    """Report nodes whose overlay traffic uses a different IP version than the other nodes."""
    if found := mismatch(nodes):
        yield failure("address", found.cause, found.remedy)


def without_ipv6(
    nodes: Iterable[Node], networks: Iterable[Network], reports: Sequence[NetworkReport]
) -> Iterator[CheckResult]:
    """Report IPv6 networks that are IPv4-only on some nodes.

    For the ingress network, only nodes with an IPv6 data path address are reported.
    """
    by_id = {node.id: node for node in nodes}
    for network in networks:
        lacking = (by_id.get(one.node_id) for one in reports if network.id in one.ipv4_only_network_ids)
        names = sorted(
            node_name(node)
            for node in lacking
            if node is not None and (not network.spec.ingress or ":" in node.description.data_path_address)
        )
        if names:
            yield warning(
                f"network {network.spec.annotations.name}",
                f"it has no IPv6 on {', '.join(names)}: its MTU there is below 1280, or the kernel lacks IPv6",
                "remove the network and create it again with --ipv6",
            )
