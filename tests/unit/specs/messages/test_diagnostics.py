"""A message keeps its parts on its way to a client, and its output reaches only those who may read it."""

import asyncio

import pytest
from grpc.aio import AioRpcError, Metadata

from flota.manager.access.redaction import shown_to_caller
from flota.manager.reports.task_status import complete_diagnostic
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import RECORD_KEY, FailedPrecondition, record_of
from flota.rpc.trailers import forwarded_trailers, trailers_of
from flota.specs.access.ownership import STACK
from flota.specs.findings import Finding, grouped
from flota.specs.messages.diagnostics import Diagnostic, offer, setting
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import diagnostic_of_status
from flota.stacks.hidden_output import without_output
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import ListTasksResponse
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.execution.processes import Completed
from tests.unit.manager.access.team import VIEWER
from tests.unit.worker.node import Life, Node, task, virtual
from tests.unit.worker.tasks.checked_tasks import health, task_with
from tests.unit.worker.tasks.support import VOLUME

CANARY = "canary-4711"
START = "flota service start web"


def received(error, trailers):
    return AioRpcError(error.code, Metadata(), Metadata(*trailers), str(error))


def test_joining_keeps_the_order_and_the_parts():
    whole = (
        "a: "
        + Diagnostic("exit code 1", "code", output="out")
        + "; "
        + offer(START, "run `{}`")
        + " or "
        + setting("-x")
    )
    assert str(whole) == f"a: exit code 1: out; run `{START}` or -x"
    assert (whole.code, whole.text, whole.output, whole.commands) == ("code", "a: exit code 1", "out", [START])
    assert Diagnostic.read(whole.to_message(), str(whole)) == whole
    assert Diagnostic.read(whole.to_message(), "another error") == Diagnostic("another error")


@pytest.mark.parametrize("text", ["exit code 1", "ended with status -9", "the check has failed", ""])
def test_a_copy_of_a_message_hides_its_output_however_it_is_worded(text):
    record = Diagnostic(text, output=CANARY)
    for message in (record, "prefix: " + record + offer(START), offer(START) + record):
        assert CANARY in str(message)
        assert CANARY not in without_output(f"task web.1 failed: {message}")
        assert message.record_beside_text() is None


@pytest.mark.parametrize(("stacks", "is_shown"), [(("blog",), True), (("shop",), False)])
@pytest.mark.parametrize("error", ["", "evicted", f"it failed; its last output: {CANARY}"])
async def test_redaction_clears_the_output_of_a_record_even_if_it_is_outdated(stacks, is_shown, error):
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=VIEWER, stacks=frozenset(stacks)))
    status = {"error": error, "diagnostic": {"text": "it failed", "output": CANARY}}
    response = ListTasksResponse(tasks=[{"status": status, "service_annotations": {"labels": {STACK: "blog"}}}])
    assert (CANARY.encode() in (await shown_to_caller(response)).SerializeToString()) == is_shown


@virtual
async def test_the_leader_restores_the_output_that_a_worker_has_masked():
    life = Life(Node(health=lambda: Completed(127, CANARY)), task_with(health(interval=1, retries=1)))
    await life.until("FAILED")
    status = life.controller.status
    assert f"exit code 127: {CANARY} (flota's HTTP check" in status.error
    assert status.diagnostic.steps
    assert CANARY not in str(status.diagnostic)
    complete_diagnostic(status)
    assert status.diagnostic.output == diagnostic_of_status(status).output == CANARY


@virtual
async def test_a_spared_writer_has_its_output_only_in_the_field_that_is_masked():
    writer = task_with(health(interval=1, retries=1))
    writer.spec.container.mounts.add(**VOLUME)
    life = Life(Node(health=lambda: Completed(1, CANARY)), writer)
    await asyncio.sleep(300)
    status = life.controller.status
    assert status.error.endswith(f"exit code 1: {CANARY}; it keeps running, as it may be setting up its volume")
    assert CANARY not in str(status.diagnostic)
    complete_diagnostic(status)
    record = diagnostic_of_status(status)
    assert (record.code, record.output) == (Reason.EXPLAINED, CANARY)


@pytest.mark.parametrize(
    ("error", "has_record"),
    [
        (Diagnostic(f"exit code 1: {CANARY}", Reason.EXPLAINED), False),
        (offer(START) + Diagnostic("; exit code 1", output=CANARY), False),
        (Diagnostic("exit code 1", output=CANARY) + offer(START, "; run {}"), True),
        (Diagnostic("exit code 1", Reason.EXPLAINED), True),
    ],
)
@virtual
async def test_a_worker_sends_no_record_with_output_that_it_cannot_mask(error, has_record):
    life = Life(Node(failures={"create": [BadContainer(error)]}), task())
    await life.until("REJECTED")
    status = life.controller.status
    assert (status.error, status.HasField("diagnostic")) == (str(error), has_record)
    assert CANARY not in str(status.diagnostic)


def test_an_error_keeps_its_whole_text_and_its_steps_through_a_forwarding_node():
    error = FailedPrecondition("it is stopped: " + offer(START))
    call = received(error, forwarded_trailers(received(error, trailers_of(error))))
    assert call.details() == f"it is stopped: {START}"
    assert record_of(call).commands == [START]


def test_an_error_keeps_its_text_if_its_record_is_too_large_or_malformed():
    error = FailedPrecondition("x" * 2000 + offer(START))
    for trailers in (trailers_of(error), [(RECORD_KEY, b"\xff")]):
        assert record_of(received(error, trailers)) == Diagnostic(str(error))


def test_a_finding_keeps_its_steps_until_its_words_change():
    sent = Finding("it is stopped", remedy="to start it: " + offer(START)).to_message()
    assert (sent.text, sent.remedy) == ("it is stopped", f"to start it: {START}")
    findings = [Finding.from_message(sent).but(service=name) for name in "abc"]
    assert [finding.diagnostic.commands for finding in (*findings, *grouped(findings))] == [[START]] * 4
    assert findings[0].edited(lambda text: text.replace("web", "***")).diagnostic.commands == []
