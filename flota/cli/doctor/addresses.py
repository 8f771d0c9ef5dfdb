"""Checks of who is where: this node's addresses, clones, and hostnames that several nodes have."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure, ok, warning

if TYPE_CHECKING:
    from flota.v1.checks_pb2 import NetworkReport
    from flota.v1.local_pb2 import InfoResponse
    from flota.v1.objects_pb2 import Node

# Seconds in which a manager that has started finds its nodes to be down.
_FOUND_DOWN = 120
# Seconds for which a displaced machine is named although it is off.
_TOLD_FOR = 24 * 3600


def own_address(info: InfoResponse) -> Iterator[Finding]:
    """This node has the addresses that it advertises, and the managers know them."""
    for fault in info.address_faults:
        yield failure("address", fault.cause, fault.remedy)
    if info.node_address and not info.address_faults and not info.error:
        yield ok("address", f"{info.node_address}, as the managers know it")


def left_behind(nodes: Sequence[Node]) -> Iterator[Finding]:
    """Nodes that have been away since all managers got other addresses."""
    from flota.v1.types_pb2 import NodeRole, NodeState

    ready = [one for one in nodes if one.status.state == NodeState.NODE_STATE_READY]
    managers = [one for one in ready if one.role == NodeRole.NODE_ROLE_MANAGER]
    moved_at = min((one.description.moved_at for one in managers), default=0)
    unreachable = [
        one
        for one in nodes
        if one.status.state == NodeState.NODE_STATE_UNKNOWN or one.status.HasField("silent_since")
        if abs(one.status.since.seconds - moved_at) < _FOUND_DOWN
    ]
    if moved_at and unreachable:
        names = ", ".join(sorted(one.description.hostname or one.id for one in unreachable))
        yield failure(
            "address",
            f"the managers have new addresses; not back since: {names}",
            f"on each of them: flota swarm join {managers[0].manager_status.address.removesuffix(':2377')}",
        )


def misadvertised(nodes: Iterable[Node]) -> Iterator[Finding]:
    """Nodes that advertise an address that is neither on an interface nor the one that managers see them at."""
    from flota.v1.node_addresses import node_address
    from flota.v1.node_reach import is_private

    for node in nodes:
        told, seen = node_address(node.description.data_path_address), node_address(node.status.address)
        if not (node.description.reach.translated and told and seen) or told == seen:
            continue
        # Managers in the same cloud network see the private address of a node behind a NAT.
        if is_private(told) or not is_private(seen):
            yield warning(
                "address",
                f"{node.description.hostname or node.id} advertises {told}, which none of its interfaces has, and the "
                f"managers see it at {seen}",
                f"unless {told} leads there, too, run on it: flota swarm join --advertise-addr {seen} MANAGER",
            )


def moved_without_word(nodes: Iterable[Node], reports: Iterable[NetworkReport]) -> Iterator[Finding]:
    """Workers of an earlier release, which do not follow their address: the one that they tell answers no node."""
    from flota.v1.node_addresses import node_address

    ways = [way for report in reports for way in report.ways]
    unreachable = {way.node_id for way in ways} - {way.node_id for way in ways if way.round_trip_seconds}
    for node in nodes:
        told, seen = node_address(node.description.data_path_address), node_address(node.status.address)
        if node.id in unreachable and not node.description.HasField("reach") and told and seen and told != seen:
            yield failure(
                "address",
                f"{node.description.hostname or node.id} advertises {told}, which does not answer, and the managers "
                f"see it at {seen}: its flota is too old to follow a new address",
                "upgrade flota there, or put the address back",
            )


def clones(nodes: Iterable[Node]) -> Iterator[Finding]:
    """Machines that run a copy of a node's disk."""
    for node in nodes:
        for address in node.clones:
            yield failure(
                "nodes",
                f"the machine at {address} is a clone of {node.description.hostname or node.id}, and was refused",
                "on the clone: change its hostname, restart flota, run flota swarm leave, and join as a new node",
            )


def taken_back(nodes: Iterable[Node], now: float) -> Iterator[Finding]:
    """Nodes whose newest data may be on a clone that had them until their original returned. `now`: Unix seconds."""
    from flota.client.human import duration_in_words

    for node in nodes:
        other = node.displaced_machine
        # Else it may have been this machine at another address.
        is_another = bool(node.clones) or other.hardware_id not in ("", node.description.hardware_id)
        if other.data_path_address in node.clones or (is_another and now < other.lost_at.seconds + _TOLD_FOR):
            lasted = duration_in_words(other.lost_at.seconds - other.got_at.seconds).lower()
            yield warning(
                "nodes",
                f"the machine at {other.data_path_address} was {node.description.hostname or node.id} for {lasted}, "
                "until the original returned: what tasks wrote to volumes meanwhile is only there",
                "copy it from there; or switch the original off, and run flota swarm join MANAGER there",
            )


def namesakes(nodes: Iterable[Node]) -> Iterator[Finding]:
    """Hostnames that several nodes have."""
    by_name: dict[str, list[str]] = {}
    for node in nodes:
        by_name.setdefault(node.description.hostname, []).append(node.id)
    for name, ids in sorted(by_name.items()):
        if name and len(ids) > 1:
            yield warning(
                "nodes",
                f"the hostname {name} is ambiguous: nodes {', '.join(ids)} have it",
                f"if one machine has replaced the other: flota node replace {name}; else rename one, restart flota",
            )
