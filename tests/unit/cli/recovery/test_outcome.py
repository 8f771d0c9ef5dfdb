"""Which problems keep `flota recover` from reporting success."""

from unittest.mock import AsyncMock

import pytest

from flota.cli.recovery.outcome import Outcome
from flota.v1.control_pb2 import ListProblemsResponse
from flota.v1.problems_pb2 import Problem
from flota.v1.recovery_pb2 import Recovery


@pytest.mark.parametrize(
    ("fields", "fails_recovery", "fails_drill"),
    [
        ({"code": "proxy-down"}, True, True),
        ({"code": "route-no-backend", "pending": True}, True, True),
        ({"code": "floating-address-unassigned"}, True, False),
        ({"code": "proxy-down", "acknowledgement": {}}, False, False),
        ({"code": "route-misconfigured", "severity": Problem.SEVERITY_WARNING}, False, False),
        ({"code": "backup-overdue"}, False, False),
        ({"code": "recovery-unfinished"}, False, False),
    ],
)
async def test_an_open_critical_problem_fails_the_command(fields, fails_recovery, fails_drill):
    session, problem = AsyncMock(), {"severity": Problem.SEVERITY_CRITICAL} | fields
    session.control.ListProblems.return_value = ListProblemsResponse(is_detailed=True, detailed=[problem])
    found = [await Outcome(Recovery(drill=drill), 1e-9).open_problems(session) for drill in (False, True)]
    assert list(map(bool, found)) == [fails_recovery, fails_drill]
