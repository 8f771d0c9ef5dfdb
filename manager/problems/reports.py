"""Collects the conditions of all nodes, for rules that list one problem for a cause that several nodes observe."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from flota.manager.problems.model import CRITICAL, WARNING, Code, Finding, Subject, View
from flota.specs.messages.diagnostics import Wording
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node, NodeCondition, Service
from flota.v1.types_pb2 import NodeState

_MAX_NAMED = 5


class Report(NamedTuple):
    node: Node
    condition: NodeCondition


def grouped[K](view: View, code: str, key: Callable[[NodeCondition], K]) -> dict[K, list[Report]]:
    """The conditions with this code on all nodes that are not down, by `key`. The most severe report comes first."""
    found: dict[K, list[Report]] = {}
    for node in view.store.nodes:
        for condition in node.description.conditions:
            if condition.code == code and node.status.state != NodeState.NODE_STATE_DOWN:
                found.setdefault(key(condition), []).append(Report(node, condition))
    for reports in found.values():
        reports.sort(key=lambda one: (one.condition.degraded, node_name(one.node), one.condition.subject))
    return found


def by_service(view: View, code: str) -> list[tuple[Service, list[Report]]]:
    """Group the nodes' conditions with this code by service, omitting removed services."""
    found = grouped(view, code, lambda one: one.service_id)
    return [(service, found[id]) for id in found if (service := view.store.services.get(id)) is not None]


def finding(
    code: Code, obj: Subject | Node | Service, reports: Sequence[Report], text: str, fix: Wording, cause: str = ""
) -> Finding:
    """Build the problem for `reports`. It is undecided while no reporting node is READY, as after a leader change."""
    if all(one.node.status.state != NodeState.NODE_STATE_READY for one in reports):
        return code.undecided(obj)
    worst = WARNING if all(one.condition.degraded for one in reports) else CRITICAL
    return code.problem(obj, text, fix, cause=cause, severity=min(worst, code.severity))


def observers(reports: Iterable[Report]) -> str:
    return some_of(node_name(one.node) for one in reports)


def some_of(names: Iterable[str]) -> str:
    """List the first few of the distinct names, and count the rest."""
    distinct = sorted(set(names))
    more = f" and {len(distinct) - _MAX_NAMED} more" if len(distinct) > _MAX_NAMED else ""
    return ", ".join(distinct[:_MAX_NAMED]) + more
