"""Lists and acknowledges problems."""

import math
from collections.abc import Callable
from functools import cached_property
from typing import Any

from flota.manager.access.permissions import is_admin
from flota.manager.clocks.clock import seconds
from flota.manager.control.base import ControlBase
from flota.manager.operations.swarm import acknowledgements
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.history import is_expired
from flota.manager.problems.loop import Problems
from flota.manager.problems.model import Facts
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import InvalidArgument, NotFound
from flota.rpc.staleness import AS_ASKED, why_stale
from flota.specs.errors import did_you_mean
from flota.specs.messages.problems import is_advice, may_see, no_leader
from flota.v1.control_pb2 import GetSlowDisksRequest, GetSlowDisksResponse, ListProblemsRequest, ListProblemsResponse
from flota.v1.problems_pb2 import (
    AcknowledgeProblemsRequest,
    AcknowledgeProblemsResponse,
    ListPastProblemsRequest,
    ListPastProblemsResponse,
    PastProblem,
    Problem,
)


class ProblemCalls(ControlBase):
    """The calls about problems."""

    # Describes the slow disks that commits wait for. A manager process replaces this default.
    slow_disks: Callable[[], str] = str

    @cached_property
    def problems(self) -> Problems:
        """The source of the problem list. A manager process replaces this default with its leader loop's instance."""
        return Problems(self._store, self._clock, Facts(members=self._members, clones=self._clones))

    async def ListProblems(self, request: ListProblemsRequest, context: Any) -> ListProblemsResponse:
        """List problems. Without a quorum, the list begins with `no-leader` and comes from local state."""
        problems = await self._visible_problems()
        if request.detailed:
            first = [no_leader()] if why_stale() not in ("", AS_ASKED) else []
            return ListProblemsResponse(is_detailed=True, detailed=[*first, *problems])
        answer = ListProblemsResponse()
        for one in problems:
            if not is_advice(one):
                answer.problems.add(topic=one.topic, subject=one.id.partition("/")[2], text=one.text)
        return answer

    async def ListPastProblems(self, request: ListPastProblemsRequest, context: Any) -> ListPastProblemsResponse:
        """List the history of problems. Raises InvalidArgument."""
        since = seconds(request.since)
        until = seconds(request.until) if request.HasField("until") else math.inf
        if until < since:
            raise InvalidArgument("since is later than until")
        store = await self._fresh()
        caller = current_caller()
        now = self._clock.now()
        found = []
        for entry in store.table(PastProblem):
            end = seconds(entry.end) if entry.HasField("end") else math.inf
            overlaps = seconds(entry.start) <= until and since <= end
            if overlaps and not is_expired(entry, now) and may_see(entry, caller.user, is_admin(caller)):
                found.append(entry)
        return ListPastProblemsResponse(problems=sorted(found, key=lambda entry: (seconds(entry.start), entry.id)))

    async def GetSlowDisks(self, request: GetSlowDisksRequest, context: Any) -> GetSlowDisksResponse:
        """Describe the slow disks that changes wait for."""
        return GetSlowDisksResponse(description=self.slow_disks())

    async def AcknowledgeProblems(
        self, request: AcknowledgeProblemsRequest, context: Any
    ) -> AcknowledgeProblemsResponse:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition."""
        code, name = request.code[:100], request.name
        if code not in CODES:
            raise InvalidArgument.of("code", code, f"`flota status` shows the codes{did_you_mean(code, CODES)}")
        acknowledgements.check_request(request)
        of_code = [one for one in await self._visible_problems() if one.code == code]
        if not (chosen := [one for one in of_code if name in ("", one.name)]):
            hint = f" of {name[:100]}{did_you_mean(name[:100], [one.name for one in of_code])}" if name else ""
            raise NotFound(f"there is no problem {code}{hint}")
        changed = await self._operate(lambda tx, op: acknowledgements.acknowledge(tx, op, chosen, request))
        return AcknowledgeProblemsResponse(problems=changed)

    async def _visible_problems(self) -> list[Problem]:
        await self._fresh()
        caller = current_caller()
        listed = await self.problems.current()
        return [one for one in listed.problems if may_see(one, caller.user, is_admin(caller))]
