"""Checks of who is where: this node's addresses, clones, and hostnames that several nodes have."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure, ok, warning

if TYPE_CHECKING:
    from flota.v1.local_pb2 import InfoResponse
    from flota.v1.objects_pb2 import Node

# Seconds in which a manager that has started finds its nodes to be down.
_FOUND_DOWN = 120


def own_address(info: InfoResponse) -> Iterator[Finding]:
    """This node has the addresses that it advertises, and the managers know them."""
    for fault in info.address_faults:
        yield failure("address", fault.cause, fault.remedy)
    if info.node_address and not info.address_faults and not info.error:
        yield ok("address", f"{info.node_address}, as the managers know it")


def left_behind(info: InfoResponse, nodes: Sequence[Node]) -> Iterator[Finding]:
    """Nodes that have been away since the only manager, this node, got another address."""
    from flota.v1.types_pb2 import NodeRole, NodeState

    if not info.former_address or [one.id for one in nodes if one.role == NodeRole.NODE_ROLE_MANAGER] != [info.node_id]:
        return
    away = [one for one in nodes if one.status.state != NodeState.NODE_STATE_READY and one.id != info.node_id]
    names = [
        one.description.hostname or one.id for one in away if one.status.since.seconds < info.moved_at + _FOUND_DOWN
    ]
    if names:
        yield failure(
            "address",
            f"this manager has moved from {info.former_address} to {info.node_address}; not back since: "
            f"{', '.join(sorted(names))}",
            f"on each of them: flota swarm join {info.node_address}",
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
