"""Checks that nodes have the addresses that they advertise, and the IP versions that their networks need."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure, ok, warning
from flota.specs.networks.ip_versions import mismatch
from flota.specs.node_names import node_name

if TYPE_CHECKING:
    from flota.v1.checks_pb2 import NetworkReport
    from flota.v1.local_pb2 import InfoResponse
    from flota.v1.objects_pb2 import Network, Node


def own_address(info: InfoResponse) -> Iterator[Finding]:
    """Check that this node has the addresses that it advertises, and that the managers know them."""
    for fault in info.address_faults:
        yield failure("address", fault.cause, fault.remedy)
    if info.node_address and not info.address_faults and not info.error:
        yield ok("address", f"{info.node_address}, as the managers know it")


def stale_advertised_addresses(nodes: Iterable[Node], reports: Iterable[NetworkReport]) -> Iterator[Finding]:
    """Report workers of an earlier release whose address changed: they still advertise the old, unreachable one."""
    from flota.v1.node_addresses import node_address

    ways = [way for report in reports for way in report.ways]
    unreachable = {way.node_id for way in ways} - {way.node_id for way in ways if way.round_trip_seconds}
    for node in nodes:
        advertised, seen = node_address(node.description.data_path_address), node_address(node.status.address)
        if (
            node.id in unreachable
            and not node.description.HasField("reach")
            and advertised
            and seen
            and advertised != seen
        ):
            yield failure(
                "address",
                f"{node_name(node)} advertises {advertised}, which does not answer, and the managers "
                f"see it at {seen}: its flota is too old to follow a new address",
                "upgrade flota there, or put the address back",
            )


def mixed_versions(nodes: Iterable[Node]) -> Iterator[Finding]:
    """Report nodes whose overlay traffic uses a different IP version than the other nodes."""
    if found := mismatch(nodes):
        yield failure("address", found.cause, found.remedy)


def without_ipv6(
    nodes: Iterable[Node], networks: Iterable[Network], reports: Sequence[NetworkReport]
) -> Iterator[Finding]:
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
                "upgrade flota on all nodes, then remove the network and create it again with --ipv6",
            )
