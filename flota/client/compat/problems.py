"""Converts the answers of earlier leaders to the current list of problems."""

from flota.v1.control_pb2 import ListProblemsResponse
from flota.v1.problems_pb2 import Problem

# The client adds a problem with this code when the list may be incomplete.
EARLIER_RELEASE = "earlier-release"
_COMMANDS = {
    "node": "flota node ls",
    "backup": "flota volume backup ls",
    "certificate": "flota route ls, flota user ls",
    "disk": "flota system df",
    "copies": "flota volume ls",
}


def from_earlier_release(answer: ListProblemsResponse) -> list[Problem]:
    """Convert the problem list of release 0.2.0, which has no codes or severities. Adds a note that it may be
    incomplete.
    """
    found = [
        Problem(
            id=f"{one.topic}/{one.subject}",
            code=one.topic,
            topic=one.topic,
            severity=Problem.SEVERITY_CRITICAL if one.topic == "node" else Problem.SEVERITY_WARNING,
            text=one.text,
            fix=_COMMANDS.get(one.topic, "flota service ls"),
        )
        for one in answer.problems
    ]
    return [*found, _incomplete()]


def _incomplete() -> Problem:
    return Problem(
        id=f"swarm/swarm {EARLIER_RELEASE}",
        code=EARLIER_RELEASE,
        topic="swarm",
        severity=Problem.SEVERITY_ADVICE,
        kind="swarm",
        name="swarm",
        text="the leader runs an earlier release, which does not report all problems",
        fix="flota upgrade",
    )
