"""Reads the swarm's list of problems, also from managers of earlier releases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.errors import status_of
from flota.rpc.staleness import AS_ASKED, stale_reason
from flota.specs.problems import no_leader
from flota.v1.control_pb2 import ListProblemsRequest
from flota.v1.problems_pb2 import Problem

if TYPE_CHECKING:
    from flota.client.session import Session

# The client adds a problem with this code when the list may be incomplete.
EARLIER_RELEASE = "earlier-release"


async def list_problems(session: Session) -> list[Problem]:
    """The problems that the user may see, the most urgent first. Raises gRPC's error."""
    call = session.control.ListProblems(ListProblemsRequest(detailed=True))
    try:
        answer = await call
    except Exception as error:
        if status_of(error) != "UNIMPLEMENTED":
            raise
        return [_incomplete()]
    if answer.is_detailed:
        return list(answer.detailed)
    # Release 0.2.0 has neither codes nor severities.
    stale = stale_reason(await call.trailing_metadata())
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
    return [*([no_leader(stale)] if stale not in ("", AS_ASKED) else []), *found, _incomplete()]


_COMMANDS = {
    "node": "flota node ls",
    "backup": "flota volume backup ls",
    "certificate": "flota route ls, flota user ls",
    "disk": "flota system df",
    "copies": "flota volume ls",
}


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
