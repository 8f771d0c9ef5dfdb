"""The agent's components, without a network: status reporting, assembly of assignments, and manager selection."""

import asyncio
from random import Random

import pytest

from flota.rpc.errors import InvalidArgument, Unavailable
from flota.v1.dispatcher_pb2 import AssignmentChange, AssignmentsMessage
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Peer, TaskState, TaskStatus
from flota.worker.agent.assignments import Assembly, Gap
from flota.worker.agent.description import generic_resources
from flota.worker.agent.managers import Managers, OwnManager
from flota.worker.agent.reporter import TIMEOUT, Reporter, Update
from tests.unit.worker.node import virtual

PREPARING, READY, RUNNING, FAILED = (
    TaskState.TASK_STATE_PREPARING, TaskState.TASK_STATE_READY, TaskState.TASK_STATE_RUNNING,
    TaskState.TASK_STATE_FAILED,
)  # fmt: skip


class Managing:
    """A fake manager that records status reports and their times."""

    def __init__(self) -> None:
        self.calls: list[tuple[float, dict[str, int]]] = []
        self.takes = 0.0
        self.errors: list[Exception] = []

    async def send(self, updates: list[Update]) -> None:
        await asyncio.sleep(self.takes)
        now = round(asyncio.get_running_loop().time(), 3)
        self.calls.append((now, {one.task_id: one.status.state for one in updates}))
        if self.errors:
            raise self.errors.pop(0)


def status(state: TaskState.ValueType, error: str = "") -> TaskStatus:
    return TaskStatus(state=state, error=error)


@virtual
async def test_running_is_reported_immediately_and_short_intermediate_states_are_skipped() -> None:
    reporter, managing = Reporter(), Managing()
    running = asyncio.create_task(reporter.run(managing.send))
    await asyncio.sleep(1)
    for state in (PREPARING, READY, RUNNING):
        reporter.put("a", status(state))
        await asyncio.sleep(0.05)
    assert managing.calls == [(1.1, {"a": RUNNING})]
    assert len(reporter) == 0
    running.cancel()


@virtual
async def test_a_lasting_intermediate_state_is_reported_after_a_timeout() -> None:
    reporter, managing = Reporter(), Managing()
    running = asyncio.create_task(reporter.run(managing.send))
    reporter.put("a", status(PREPARING))
    await asyncio.sleep(0.1)
    reporter.put("a", status(READY))
    await asyncio.sleep(5)
    assert managing.calls == [(TIMEOUT, {"a": READY})]
    running.cancel()


@virtual
async def test_reports_are_batched_while_a_call_is_in_flight() -> None:
    reporter, managing = Reporter(), Managing()
    managing.takes = 0.5
    running = asyncio.create_task(reporter.run(managing.send))
    reporter.put("a", status(RUNNING))
    await asyncio.sleep(0.1)
    reporter.put("e", status(PREPARING))
    for name in "bcd":
        reporter.put(name, status(RUNNING))
    reporter.put("a", status(FAILED))
    await asyncio.sleep(5)
    assert managing.calls[:2] == [
        (0.5, {"a": RUNNING}),
        (1.02, {"b": RUNNING, "c": RUNNING, "d": RUNNING, "a": FAILED}),
    ]
    running.cancel()


@virtual
async def test_the_last_starting_task_is_reported_without_waiting_for_a_call_in_flight() -> None:
    reporter, managing = Reporter(), Managing()
    managing.takes = 0.5
    running = asyncio.create_task(reporter.run(managing.send))
    reporter.put("a", status(RUNNING))
    await asyncio.sleep(0.1)
    reporter.put("b", status(PREPARING))
    reporter.put("c", status(RUNNING))
    await asyncio.sleep(0.1)
    reporter.put("b", status(RUNNING))
    await asyncio.sleep(0.1)
    # Two calls are already in flight, so this report has to wait.
    reporter.put("d", status(RUNNING))
    await asyncio.sleep(5)
    assert managing.calls == [(0.5, {"a": RUNNING}), (0.7, {"b": RUNNING, "c": RUNNING}), (1.0, {"d": RUNNING})]
    running.cancel()


@virtual
async def test_reporting_the_last_starting_task_keeps_the_minimum_gap_between_calls() -> None:
    reporter, managing = Reporter(), Managing()
    managing.takes = 0.5
    running = asyncio.create_task(reporter.run(managing.send))
    reporter.put("a", status(RUNNING))
    await asyncio.sleep(0.005)
    reporter.put("b", status(RUNNING))
    await asyncio.sleep(5)
    assert managing.calls == [(0.5, {"a": RUNNING}), (0.52, {"b": RUNNING})]
    running.cancel()


@virtual
async def test_a_failed_report_is_resent_in_the_next_session() -> None:
    reporter, managing = Reporter(), Managing()
    managing.errors = [Unavailable("gone")]
    reporter.put("a", status(RUNNING))
    with pytest.raises(Unavailable):
        await reporter.run(managing.send)
    running = asyncio.create_task(reporter.run(managing.send))
    await asyncio.sleep(1)
    assert [states for _, states in managing.calls] == [{"a": RUNNING}] * 2
    running.cancel()


@virtual
async def test_a_status_that_managers_always_reject_does_not_block_others() -> None:
    reporter, managing = Reporter(), Managing()
    managing.errors = [InvalidArgument("no")]
    running = asyncio.create_task(reporter.run(managing.send))
    reporter.put("a", status(RUNNING))
    await asyncio.sleep(1)
    reporter.put("b", status(RUNNING))
    await asyncio.sleep(1)
    assert [states for _, states in managing.calls] == [{"a": RUNNING}, {"b": RUNNING}]
    running.cancel()


@virtual
async def test_a_rejected_status_does_not_take_the_others_of_its_call_along() -> None:
    reporter, stored = Reporter(), []

    async def send(updates):
        task_ids = [update.task_id for update in updates]
        if "bad" in task_ids:
            raise InvalidArgument("no")
        stored.extend(task_ids)

    for task_id in ("a", "bad", "b"):
        reporter.put(task_id, status(RUNNING))
    running = asyncio.create_task(reporter.run(send))
    await reporter.delivered("b")
    assert (stored, len(reporter)) == (["a", "b"], 0)
    running.cancel()


def message(kind: AssignmentsMessage.Type.ValueType, before: int, *ids: str, more: bool = False) -> AssignmentsMessage:
    changes = [AssignmentChange(task=Task(id=id)) for id in ids]
    return AssignmentsMessage(type=kind, applies_to=before, results_in=before + 1, changes=changes, more=more)


COMPLETE, INCREMENTAL = AssignmentsMessage.TYPE_COMPLETE, AssignmentsMessage.TYPE_INCREMENTAL


def test_a_complete_set_is_returned_only_after_its_last_part() -> None:
    assembly = Assembly()
    assert assembly.take(message(COMPLETE, 0, "a", more=True)) is None
    assert assembly.take(message(COMPLETE, 1, "b", more=True)) is None
    whole = assembly.take(message(COMPLETE, 2, "c"))
    assert whole is not None
    assert ([change.task.id for change in whole.changes], whole.complete) == (["a", "b", "c"], True)
    then = assembly.take(message(INCREMENTAL, 3, "d"))
    assert then is not None
    assert ([change.task.id for change in then.changes], then.complete) == (["d"], False)


@pytest.mark.parametrize(
    "messages",
    [
        [message(INCREMENTAL, 0)],
        [message(COMPLETE, 0), message(INCREMENTAL, 2)],
        [message(COMPLETE, 0, more=True), message(INCREMENTAL, 1)],
        [message(COMPLETE, 0, more=True), message(COMPLETE, 2)],
    ],
)
def test_a_gap_in_the_message_sequence_is_detected(messages: list[AssignmentsMessage]) -> None:
    assembly = Assembly()
    for one in messages[:-1]:
        assembly.take(one)
    with pytest.raises(Gap):
        assembly.take(messages[-1])


def test_a_failed_manager_is_tried_last() -> None:
    managers = Managers(["a", "b", "c"], Random(1))
    first = managers.candidates()[0]
    managers.failed(first)
    second = managers.candidates()[0]
    managers.failed(second)
    assert len({first, second, managers.candidates()[0]}) == 3
    managers.failed(managers.candidates()[0])
    assert managers.candidates()[0] == first


def test_the_connect_timeout_starts_at_half_a_second_if_there_are_other_managers() -> None:
    managers = Managers(["a", "b"], Random(1))
    limits = []
    for _ in range(5):
        address = managers.candidates()[0]
        limits.append(managers.connecting)
        managers.failed(address)
    assert limits == [0.5, 0.5, 1.0, 1.0, 2.0]
    managers.succeeded("a")
    assert managers.connecting == 0.5
    assert Managers(["a"], Random(1)).connecting == 8.0


def test_the_candidates_are_the_clusters_managers_plus_the_working_address() -> None:
    managers = Managers(["a"], Random(1))
    managers.succeeded("a")
    managers.update([Peer(address="b"), Peer(address="c")])
    seen = set()
    for _ in range(3):
        seen.add(managers.candidates()[0])
        managers.failed(managers.candidates()[0])
    assert seen == {"a", "b", "c"}
    managers.succeeded("b")
    managers.update([Peer(address="b")])
    managers.failed(managers.candidates()[0])
    assert managers.candidates()[0] == "b"
    managers.update([])
    assert managers.candidates()[0] == "b"


def test_join_addresses_are_tried_last_and_never_forgotten() -> None:
    managers = Managers(["a"], Random(1), last_resort=["a", "by.name"])
    managers.succeeded("a")
    managers.update([Peer(address="b")])
    seen = []
    for _ in range(6):
        seen.append(managers.candidates()[0])
        managers.failed(seen[-1])
    # Each cycle tries the last working manager and the announced one, then the join address.
    assert set(seen[:2]) == {"a", "b"}
    assert seen[2] == "by.name"
    assert sorted(seen[3:]) == ["a", "b", "by.name"]
    managers.succeeded("b")
    assert managers.candidates()[0] != "by.name"


def test_the_backoff_grows_to_two_seconds_and_resets_after_a_session() -> None:
    managers = Managers(["a"], Random(1))
    waits = [managers.failed("a") for _ in range(20)]
    assert 0.05 <= waits[0] <= 0.1
    assert all(1.0 <= wait <= 2.0 for wait in waits[10:])
    assert len(set(waits)) == 20
    managers.succeeded("a")
    assert managers.failed("a") <= 0.1


@pytest.mark.parametrize("words", [["gpu"], ["=1"], ["gpu="], ["gpu=1", "gpu=2"], ["gpu=1", "gpu=a"]])
def test_invalid_generic_resources_are_refused(words: list[str]) -> None:
    with pytest.raises(ValueError, match="generic resource"):
        generic_resources(words)


def test_only_the_nodes_own_manager_is_reached_locally() -> None:
    managers = Managers(["a", "b"], Random(1), own=OwnManager("n1", "local", "a"))
    assert managers.known() == ["local", "b"]
    managers.update([Peer(node_id="n2", address="a"), Peer(node_id="n1", address="by.name")])
    assert managers.known() == ["a", "local"]
