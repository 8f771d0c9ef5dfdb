"""Reads the swarm's list of problems, also from managers of earlier releases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.compat.calls import unless_unimplemented
from flota.client.compat.problems import from_earlier_release
from flota.rpc.staleness import AS_ASKED, stale_reason
from flota.specs.problems import no_leader
from flota.v1.control_pb2 import ListProblemsRequest, ListProblemsResponse
from flota.v1.problems_pb2 import Problem

if TYPE_CHECKING:
    from flota.client.session import Session


async def list_problems(session: Session) -> list[Problem]:
    """The problems that the user may see, the most urgent first. Raises gRPC's error."""
    call = session.control.ListProblems(ListProblemsRequest(detailed=True))
    answer = await unless_unimplemented(call, None)
    if answer is None:
        return from_earlier_release(ListProblemsResponse())
    if answer.is_detailed:
        return list(answer.detailed)
    stale = stale_reason(await call.trailing_metadata())
    return [*([no_leader()] if stale not in ("", AS_ASKED) else []), *from_earlier_release(answer)]
