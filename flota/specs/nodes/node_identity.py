"""Describes cloned nodes and duplicate hostnames, for the list of problems and `node ls`. Pure."""

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node

# Seconds for which a clone that is switched off is still reported, counted from when it lost the node's identity.
_REPORTED_FOR = 24 * 3600


class Conflict(NamedTuple):
    """A problem's description and its suggested fix."""

    text: str
    fix: str


def conflicts(nodes: Iterable[Node], now: float) -> Iterator[Conflict]:
    """Yield all identity conflicts among the nodes, which must come from the leader's node list."""
    by_name: dict[str, list[Node]] = {}
    for node in nodes:
        by_name.setdefault(node.description.hostname, []).append(node)
        yield from (refused_clone(node, address) for address in node.clones)
        if found := displaced_data(node, node.clones, now):
            yield found
    yield from (shared_hostname(same) for name, same in sorted(by_name.items()) if name and len(same) > 1)


def refused_clone(node: Node, address: str) -> Conflict:
    return Conflict(
        f"the machine at {address} is a clone of {node_name(node)}, and was refused",
        "on the clone: flota swarm leave; then change its hostname, restart flota, and join it as a new node",
    )


def displaced_data(node: Node, clones: Sequence[str], now: float) -> Conflict | None:
    """Return a conflict if the node's newest volume data may be on a clone.

    That happens if the clone acted as the node until the original machine returned.
    """
    other = node.displaced_machine
    # Without a clone or a different hardware id, it may have been the same machine at another address.
    is_another = bool(clones) or other.hardware_id not in ("", node.description.hardware_id)
    if other.data_path_address not in clones and not (is_another and now < other.lost_at.seconds + _REPORTED_FOR):
        return None
    since = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(other.got_at.seconds))
    return Conflict(
        f"the machine at {other.data_path_address} was {node_name(node)} from {since} "
        "until the original returned: what tasks wrote to volumes meanwhile is only there",
        "copy it from there; or switch the original off, and run flota swarm join MANAGER there",
    )


def shared_hostname(nodes: Sequence[Node]) -> Conflict:
    name = nodes[0].description.hostname
    return Conflict(
        f"the hostname {name} is ambiguous: nodes {', '.join(node.id for node in nodes)} have it",
        f"if one machine has replaced the other: flota node replace {shell_words(name)}; else rename one, "
        "restart flota",
    )
