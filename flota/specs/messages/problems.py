"""How problems are named and ordered. Shared by managers and clients. Pure."""

from collections import Counter
from collections.abc import Iterable, Sequence

from flota.v1.problems_pb2 import PastProblem, Problem

# How long a problem stays in the history after its end.
HISTORY_SECONDS = 7 * 86400
NO_LEADER_CODE = "no-leader"
FIREWALL_BYPASSED_CODE = "firewall-bypassed"
FIREWALL_CLOSED_CODE = "firewall-closed"
SUBNET_CONFLICT_CODE = "subnet-conflict"
# The problem code prefix for protections that an upgraded swarm has not enabled yet.
PROTECTION = "protection-"
RESTORE_QUORUM = "start the managers that are down; if most are lost for good: flota swarm init --force-new-cluster"
# Of the problems with the same code and stack, only this many keep their rank. The rest are sorted last within their
# severity.
_MAX_ALIKE = 3


def severity_word(problem: Problem | PastProblem) -> str:
    """advice, warning or critical."""
    if problem.severity >= Problem.SEVERITY_CRITICAL:
        return "critical"
    return "advice" if is_advice(problem) else "warning"


def state_word(problem: Problem) -> str:
    """active, pending or acknowledged."""
    if problem.HasField("acknowledgement"):
        return "acknowledged"
    return "pending" if problem.pending else "active"


def is_advice(problem: Problem | PastProblem) -> bool:
    return problem.severity == Problem.SEVERITY_ADVICE


def is_alarm(problem: Problem) -> bool:
    """Whether somebody must act: the problem is neither advice, nor pending, nor acknowledged."""
    return not is_advice(problem) and state_word(problem) == "active"


def is_expected(problem: Problem) -> bool:
    """Whether requested work, such as a first start, has caused the problem, and the leader still waits for it."""
    return problem.pending and problem.planned


def is_urgent(problem: Problem) -> bool:
    """Whether the problem needs attention."""
    return not (is_advice(problem) or is_expected(problem) or problem.HasField("acknowledgement"))


def may_see(problem: Problem | PastProblem, user: str, is_admin: bool) -> bool:
    return is_admin or not problem.admin_only or (problem.kind == "user" and problem.name == user)


def by_urgency(problems: Iterable[Problem]) -> list[Problem]:
    """Sort problems by urgency. Swarm and node problems come early, because they often cause the others.

    Repetitions come last within their severity, so that a stack with many failing services does not fill a short list.
    Consequences follow their cause.
    """
    ordered = sorted(problems, key=lambda one: (one.kind not in ("swarm", "node"), one.name, one.id))
    alike = Counter[tuple[object, ...]]()
    ranks = []
    for index, one in enumerate(ordered):
        level = is_advice(one), not is_alarm(one), -one.severity
        alike[level, one.code, one.stack] += 1
        ranks.append((level, alike[level, one.code, one.stack] > _MAX_ALIKE, index))
    return [one for group in by_cause([ordered[index] for *_, index in sorted(ranks)]) for one in group]


def critical_first(consequences: Iterable[Problem]) -> list[Problem]:
    """Sort consequences for a list that shows only the first few. Critical ones come first even while pending."""
    return sorted(consequences, key=lambda one: not is_urgent(one) or one.severity < Problem.SEVERITY_CRITICAL)


def by_cause(problems: Sequence[Problem]) -> list[list[Problem]]:
    """Group the problems, keeping their order. Each group has a cause, followed by its consequences."""
    groups: dict[str, list[Problem]] = {one.id: [] for one in problems if one.id and not one.cause}
    for one in problems:
        if one.cause in groups:
            groups[one.cause].append(one)
    return [[one, *groups.get(one.id, ())] for one in problems if one.cause not in groups]


def no_leader() -> Problem:
    """The problem that clients report themselves when the swarm has no leader."""
    return Problem(
        id=f"swarm/swarm {NO_LEADER_CODE}",
        code=NO_LEADER_CODE,
        topic="swarm",
        severity=Problem.SEVERITY_CRITICAL,
        kind="swarm",
        name="swarm",
        text="the swarm has no leader with a quorum: nothing can be changed",
        fix=RESTORE_QUORUM,
    )
