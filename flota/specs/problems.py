"""How problems are named and ordered. Shared by managers and clients. Pure."""

from flota.v1.problems_pb2 import Problem

NO_LEADER_CODE = "no-leader"
# The prefix of the codes of protections that an upgraded swarm has not switched on yet.
PROTECTION = "protection-"
RESTORE_QUORUM = "start the managers that are down; if most are lost for good: flota swarm init --force-new-cluster"


def severity_word(problem: Problem) -> str:
    """advice, warning or critical."""
    if problem.severity >= Problem.SEVERITY_CRITICAL:
        return "critical"
    return "advice" if is_advice(problem) else "warning"


def state_word(problem: Problem) -> str:
    """active, pending or acknowledged."""
    if problem.HasField("acknowledgement"):
        return "acknowledged"
    return "pending" if problem.pending else "active"


def is_advice(problem: Problem) -> bool:
    return problem.severity == Problem.SEVERITY_ADVICE


def is_alarm(problem: Problem) -> bool:
    """Whether somebody must act: the problem is neither advice, nor pending, nor acknowledged."""
    return not is_advice(problem) and state_word(problem) == "active"


def may_see(problem: Problem, user: str, is_admin: bool) -> bool:
    return is_admin or not problem.admin_only or (problem.kind == "user" and problem.name == user)


def urgency(problem: Problem) -> tuple[bool, bool, int, bool, str, str]:
    """A sort key that puts the most urgent problem first. A swarm's and a node's problems often cause the others."""
    is_effect = problem.kind not in ("swarm", "node")
    return is_advice(problem), not is_alarm(problem), -problem.severity, is_effect, problem.name, problem.id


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
