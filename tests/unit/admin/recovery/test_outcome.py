"""Which problems keep `flota recover` from reporting success."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.admin.recovery.outcome import Outcome
from flota.v1.control_pb2 import ListProblemsResponse
from flota.v1.objects_pb2 import Service, Task
from flota.v1.problems_pb2 import Problem
from flota.v1.recovery_pb2 import Recovery
from flota.v1.store_pb2 import StoreAction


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


@pytest.mark.parametrize(("code", "is_named"), [("firewall-closed", True), ("manager-single", False)])
async def test_a_closed_port_is_named_with_the_command_that_opens_it(code, is_named, capsys):
    session, problem = AsyncMock(), Problem(code=code, severity="SEVERITY_ADVICE", fix="ufw allow 80/tcp")
    session.control.ListProblems.return_value = ListProblemsResponse(is_detailed=True, detailed=[problem])
    assert await Outcome(Recovery(), None).open_problems(session) == []
    assert ("ufw allow 80/tcp" in capsys.readouterr().err) == is_named


@pytest.mark.parametrize(("node_id", "failed", "ended"), [("lost", [], ["once"]), ("new", ["once"], [])])
@pytest.mark.parametrize("lost", [False, True], ids=["failed", "outcome unknown"])
def test_a_job_fails_the_command_only_if_it_fails_on_a_new_node(lost, node_id, failed, ended):
    spec = {"annotations": {"name": "once"}, "replicated_job": {"max_concurrent": 1, "total_completions": 1}}
    job = Service(id="once", spec=spec | {"task": {"restart": {"condition": "CONDITION_NONE"}}})
    task = Task(id="t", service_id="once", slot=1, node_id=node_id, spec=job.spec.task)
    task.MergeFrom(Task(desired_state="TASK_STATE_SHUTDOWN", status={"state": "TASK_STATE_FAILED", "lost": lost}))
    change = StoreAction(kind=StoreAction.KIND_CREATE, object={"task": task})
    view = SimpleNamespace(services={"once": job}, nodes={}, rollouts={}, is_first=True, changes=[change])
    outcome = Outcome(Recovery(nodes=[{"id": "lost"}]), None)
    assert outcome._is_decided(view)
    assert (list(outcome.failed), list(outcome.ended_jobs)) == (failed, ended)


@pytest.mark.parametrize("failure", ["", "the job failed: no such table"])
def test_the_command_waits_for_a_rerun_and_reports_its_failure(failure, capsys):
    spec = {"annotations": {"name": "migrate"}, "replicated_job": {"total_completions": 1}}
    job = Service(id="migrate", spec=spec, rerun={"job_run": 0, "failure": failure})
    view = SimpleNamespace(services={"migrate": job}, nodes={}, rollouts={}, is_first=True, changes=[])
    outcome = Outcome(Recovery(), None)
    assert outcome._is_decided(view) == bool(failure)
    assert (outcome.failed, list(outcome.failed_reruns.values())) == ({}, [failure] if failure else [])
    assert ("Job migrate runs again" in capsys.readouterr().out) == (not failure)
