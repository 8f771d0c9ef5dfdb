"""A record beside a stored string has the string's steps, and nothing that redaction hides in the string."""

import copy
from types import SimpleNamespace

import pytest
from google.protobuf.message_factory import GetMessageClass

from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.page_output import for_user
from flota.manager.controllers.git_sync import decisions
from flota.manager.problems.history import HistoryUpdate
from flota.manager.problems.model import SWARM
from flota.manager.problems.rules.deploys import UPDATE_FAILED
from flota.rpc.contract import methods
from flota.specs.messages.diagnostics import (
    Diagnostic,
    diagnostic_of,
    flag,
    quoting,
    read_field,
    read_list,
    write_field,
    write_list,
)
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS, port_commands, port_hint
from flota.specs.rollout.slots import RUN_ONCE, Slot, Survey
from flota.specs.rollout.status import evaluate
from flota.specs.services.convergence import Convergence
from flota.specs.services.stability import failure_of
from flota.stacks.hidden_output import hide_output
from flota.terminal.next_steps import with_next_step
from flota.v1.following_pb2 import FollowStatus
from flota.v1.objects_pb2 import Service
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.stack_pb2 import StackChange, StackRevision, StackRun
from tests.unit.specs.rollout.waiting_tasks import waiting

CANARY = "canary-4711"
ADVICE = "correct " + WAIT_FOR_PORTS + ", or deploy with " + flag("--prune")
WITH_OUTPUT = {
    "field": Diagnostic("exit code 1", output=CANARY) + "; " + ADVICE,
    "text": f"exit code 1: {CANARY}; " + ADVICE,
    "step": ADVICE + f"; its last output: {CANARY}",
    "split": ADVICE + ": exit code 1" + f": {CANARY}",
}


def strings_with_records():
    """Return the type and name of each string field that has a record beside it."""
    left = [StackChange.DESCRIPTOR, StackRevision.DESCRIPTOR, *(method.response for method in methods().values())]
    seen, found = set(), []
    while left:
        if (message := left.pop()) not in seen:
            seen.add(message)
            left += [field.message_type for field in message.fields if field.message_type is not None]
            names = (field.name.rpartition("_diagnostic")[0] for field in message.fields)
            found += [pytest.param(message, name, id=f"{message.name}.{name}") for name in names if name]
    return sorted(found, key=lambda one: one.id)


@pytest.mark.parametrize(("kind", "name"), strings_with_records())
def test_a_record_has_the_steps_of_its_string_and_never_its_output(kind, name):
    message, is_list = GetMessageClass(kind)(), kind.fields_by_name[name].is_repeated

    def stored(wording):
        write_list(message, name, [wording]) if is_list else write_field(message, name, wording)
        return read_list(message, name)[0] if is_list else read_field(message, name)

    for wording in WITH_OUTPUT.values():
        assert stored(ADVICE) == ADVICE
        assert stored(wording) == Diagnostic(str(wording))
        assert [field.name for field, _ in message.ListFields()] == [name]
        hide_output(message, lambda stack: False)
        assert CANARY.encode() not in message.SerializeToString()


@pytest.mark.parametrize("form", WITH_OUTPUT)
def test_a_page_hides_the_output_in_any_part_of_a_record(form):
    other = SimpleNamespace(stacks={"blog"}, owns=lambda stack: False)
    assert CANARY not in for_page(for_user("stacks.html", {"note": WITH_OUTPUT[form]}, other)["note"])


@pytest.mark.parametrize(
    ("text", "reason", "summary"),
    [("it failed", WITH_OUTPUT["field"], "it failed"), (f"exit code 1: {CANARY}", ADVICE, "")],
)
def test_only_the_text_of_a_problem_has_output(text, reason, summary):
    problem = UPDATE_FAILED.problem(SWARM, text, "", reason=reason)
    assert (problem.text, problem.summary) == (f"{text}: {reason}", summary)
    problem.ClearField("text")
    assert CANARY.encode() not in problem.SerializeToString()


def test_a_string_that_an_earlier_release_has_rewritten_loses_its_record():
    rollout = Rollout()
    write_field(rollout, "message", ADVICE)
    rollout.message = "correct --wait-for-ports"
    assert for_page(read_field(rollout, "message")) == "correct --wait-for-ports"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (f"({ADVICE}) {ADVICE}", f"({for_page(ADVICE)}) {for_page(ADVICE)}"),
        (str(ADVICE)[:-2], "correct x-flota.wait_for_ports, or deploy with --pru"),
        ("another --wait-for-ports", "another --wait-for-ports"),
    ],
)
def test_a_quoted_message_keeps_the_steps_that_are_left_of_it(text, shown):
    record = quoting(text, ADVICE)
    assert (str(record), for_page(record)) == (text, shown)


def test_a_recomputed_rollout_equals_the_stored_one():
    service = Service(id="s", update_status={"state": "STATE_PAUSED"})
    write_field(service.update_status, "failure", ADVICE)
    stored = Rollout.FromString(evaluate(service, [], {}, None, 1.0).rollout.SerializeToString())
    assert read_field(stored, "message") == "service update paused: " + ADVICE
    assert evaluate(service, [], {}, stored, 1.0).rollout.message_diagnostic == stored.message_diagnostic


@pytest.mark.parametrize("length", [0, 2000])
def test_a_held_release_is_reported_once(length):
    run = StackRun(release={"state": "STATE_HELD"})
    write_field(run.release, "reason", ADVICE + "x" * length)
    status = decisions.reported(FollowStatus(run={"id": "r"}), run)
    assert read_field(status.run, "reason").steps
    assert decisions.decide(FollowStatus.FromString(status.SerializeToString()), run, False) is decisions.Step.WAIT


def test_the_history_keeps_the_steps_of_a_problem_and_is_written_once():
    def written(stored):
        update = HistoryUpdate(copy.deepcopy(stored), 1.0)
        update.observe(UPDATE_FAILED.problem(SWARM, "it failed", "", reason=ADVICE))
        return update.finish()[0]

    (entry,) = written([])
    assert read_list(entry, "texts") == ["it failed: " + ADVICE]
    assert written([entry]) == []


def failure_by(message, *tasks):
    convergence = Convergence(Service(spec={"annotations": {"name": "web"}}))
    convergence._survey = Survey([Slot(task, [task], None, True) for task in tasks], len(tasks), [])
    write_field(convergence.rollout, "message", message)
    return diagnostic_of(failure_of(convergence, SimpleNamespace(failure=str(message), failed_task_id="")))


@pytest.mark.parametrize(("message", "gets_step"), [("it exited; " + RUN_ONCE, False), (ADVICE, True), ("a; b", True)])
def test_the_code_of_a_failure_decides_whether_the_command_line_adds_a_step(message, gets_step):
    assert ("Correct it with" in with_next_step(failure_by(message), "service create")) == gets_step


@pytest.mark.parametrize("has_record", [True, False])
def test_a_failure_names_the_command_that_sets_the_ports(has_record):
    task = waiting([80])
    message = "it waits" + port_hint(task, [task])
    failure = failure_by(message if has_record else str(message), task)
    assert port_commands(failure) == ["flota service update --wait-for-ports none web"]
