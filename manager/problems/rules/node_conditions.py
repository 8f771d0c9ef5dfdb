"""Problems that nodes report themselves, as conditions in their descriptions (flota/base/conditions.py).

A node lists a condition only once it has persisted, so these codes need no delay of their own.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flota.base import conditions
from flota.manager.problems.model import ADVICE, CRITICAL, WARNING, Code, Findings, View, each_node
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node, NodeCondition
from flota.v1.types_pb2 import NodeState

# The maximum number of conditions quoted per node and code. The rest are only counted.
_MAX_QUOTED = 2


class _Wording(NamedTuple):
    """The templates of a `Listing`, with its problem's code."""

    code: Code
    text: str
    fix: str
    # If set, the conditions are a separate problem with this name, which is only advice.
    advice: str = ""


_WORDINGS = {
    kind.value: _Wording(
        Code(kind.value, listing.topic, CRITICAL if listing.is_critical else WARNING, listing.meaning, listing.remedy),
        listing.text,
        listing.fix,
    )
    for kind in conditions.Code
    if (listing := kind.listing) is not None
}
CODES = [wording.code for wording in _WORDINGS.values()]
_UNKNOWN = _WORDINGS[conditions.Code.COMPONENT_FAILING]
_NESTED_WRITER = _WORDINGS[conditions.Code.SECOND_WRITER]._replace(
    fix="if both write the same files, stop one of them; otherwise mount the folder read-only, or acknowledge the "
    "problem",
    advice="nested",
)
# The conditions that other rules report.
_ELSEWHERE = {kind for kind in conditions.Code if kind.listing is None}


@each_node
def reported_conditions(view: View, node: Node) -> Findings:
    """Yield one problem per condition code, however many subjects have it."""
    by_wording: dict[_Wording, list[NodeCondition]] = {}
    for condition in node.description.conditions:
        if condition.code not in _ELSEWHERE:
            by_wording.setdefault(_wording_of(condition), []).append(condition)
    name = node_name(node)
    for wording, found in by_wording.items():
        if node.status.state == NodeState.NODE_STATE_READY:
            text = f"node {name}: {'; '.join(_sentences(wording, found))}"
            fix = wording.fix.format(node=name, subject=shell_words(found[0].subject))
            severity = ADVICE if wording.advice else None
            episode = _episode(wording, found)
            yield wording.code.problem(node, text, fix, part=wording.advice, severity=severity, episode=episode)
        elif node.status.state != NodeState.NODE_STATE_DOWN:
            yield wording.code.undecided(node, wording.advice)


def _wording_of(condition: NodeCondition) -> _Wording:
    if condition.code == conditions.Code.SECOND_WRITER and condition.degraded:
        return _NESTED_WRITER
    return _WORDINGS.get(condition.code, _UNKNOWN)


def _episode(wording: _Wording, found: Sequence[NodeCondition]) -> str:
    """Return the key that identifies one occurrence of the problem: the names of its subjects, or "".

    Components fail independently, so an alert or acknowledgement for one must not cover the others. The same holds for
    Docker's containers.
    """
    is_by_subject = wording.code.name in (conditions.Code.COMPONENT_FAILING, conditions.Code.SECOND_WRITER)
    return ", ".join(sorted(one.subject for one in found)) if is_by_subject else ""


def _sentences(wording: _Wording, found: Sequence[NodeCondition]) -> Iterable[str]:
    for condition in found[:_MAX_QUOTED]:
        subject = condition.subject if condition.code in _WORDINGS else f"{condition.subject} ({condition.code})"
        yield wording.text.format(subject=subject, cause=condition.cause)
    if len(found) > _MAX_QUOTED:
        yield f"and {len(found) - _MAX_QUOTED} more"
