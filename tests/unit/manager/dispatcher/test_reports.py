"""Task status reports from workers, against a real server with mutual TLS."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from flota.manager.dispatcher.reports import ReportStream
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unavailable, error_of
from flota.v1.dispatcher_pb2 import HeartbeatRequest, UpdateTaskStatusRequest, WorkerReport
from flota.v1.objects_pb2 import NodeDescription
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.dispatcher.swarm import RUNNING, DispatcherSwarm, network, task

SHUTDOWN = TaskState.TASK_STATE_SHUTDOWN


async def test_a_report_is_committed_before_it_is_acknowledged(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).connect()
    await agent.report({"t1": RUNNING}, "started")
    status = swarm.store.tasks.get("t1").status
    assert (status.state, status.message, status.applied_by) == (RUNNING, "started", "m1")
    assert status.HasField("applied_at")


async def test_a_tasks_state_only_moves_forward(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1", state=RUNNING))
    agent = await (await swarm.node("w1")).connect()
    entries = swarm.proposer.entries
    await agent.report({"t1": TaskState.TASK_STATE_PREPARING, "gone": RUNNING})
    await agent.report({"t1": RUNNING})
    assert swarm.proposer.entries == entries
    await agent.report({"t1": RUNNING}, "healthy")
    assert swarm.store.tasks.get("t1").status.message == "healthy"
    await agent.report({"t1": SHUTDOWN})
    await agent.report({"t1": RUNNING})
    await agent.report({"t1": SHUTDOWN}, "again")
    status = swarm.store.tasks.get("t1").status
    assert (status.state, status.message) == (SHUTDOWN, "")


async def test_a_worker_may_report_only_its_own_tasks_and_only_worker_states(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"), task("t2", "w2"))
    agent = await (await swarm.node("w1")).connect()
    with pytest.raises(PermissionDenied, match="task t2 is not on node w1"):
        await agent.report({"t1": RUNNING, "t2": RUNNING})
    with pytest.raises(InvalidArgument, match="state of task t1 'ORPHANED': workers report ACCEPTED to REJECTED"):
        await agent.report({"t1": TaskState.TASK_STATE_ORPHANED})
    assert swarm.store.tasks.get("t1").status.state < RUNNING


async def test_many_reports_are_batched_into_few_commits(swarm: DispatcherSwarm) -> None:
    await swarm.create(*(task(f"t{n}", "w1") for n in range(250)))
    agent = await (await swarm.node("w1")).connect()
    entries = swarm.proposer.entries
    await agent.report({f"t{n}": RUNNING for n in range(250)})
    assert swarm.proposer.entries == entries + 2
    swarm.proposer.open.clear()
    reports = [asyncio.create_task(agent.report({f"t{n}": SHUTDOWN})) for n in range(20)]
    swarm.proposer.open.set()
    await asyncio.gather(*reports)
    assert {swarm.store.tasks.get(f"t{n}").status.state for n in range(20)} == {SHUTDOWN}


async def test_a_status_report_fails_without_a_quorum(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).connect()
    swarm.proposer.refuses = True
    with pytest.raises(Unavailable, match="no quorum"):
        await agent.report({"t1": RUNNING})
    swarm.proposer.refuses = False
    await agent.report({"t1": RUNNING})
    assert swarm.store.tasks.get("t1").status.state == RUNNING


async def test_long_error_texts_are_truncated(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    agent = await (await swarm.node("w1")).connect()
    update = UpdateTaskStatusRequest.Update(task_id="t1")
    update.status.state = TaskState.TASK_STATE_REJECTED
    update.status.error = "x" * 3_000_000
    await agent.send([update])
    assert len(swarm.store.tasks.get("t1").status.error) == 4096


async def test_an_evicted_task_becomes_rejected_once_it_has_stopped(swarm: DispatcherSwarm) -> None:
    leaving = task("t1", "w1", state=RUNNING)
    leaving.evicted = "assigned node no longer meets constraints"
    await swarm.create(leaving)
    agent = await (await swarm.node("w1")).connect()
    await agent.report({"t1": SHUTDOWN}, "shutdown")
    status = swarm.store.tasks.get("t1").status
    assert (status.state, status.error) == (TaskState.TASK_STATE_REJECTED, leaving.evicted)


async def test_the_report_stream_answers_heartbeats_during_a_commit_and_survives_errors(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"), task("t2", "w2"))
    agent = await (await swarm.node("w1")).connect()
    heartbeat = HeartbeatRequest(session_id=agent.session_id)
    status = UpdateTaskStatusRequest(session_id=agent.session_id)
    update = status.updates.add(task_id="t1")
    update.status.state = RUNNING
    stream = agent.stub.Reports(wait_for_ready=True)
    swarm.proposer.open.clear()
    await stream.write(WorkerReport(number=1, status=status))
    await swarm.proposer.held_up.wait()
    await stream.write(WorkerReport(number=2, heartbeat=heartbeat))
    answer = await stream.read()
    assert (answer.number, answer.code) == (2, 0)
    assert answer.heartbeat.period.ToTimedelta().total_seconds() >= 27
    swarm.proposer.open.set()
    assert (await stream.read()).number == 1
    assert swarm.store.tasks.get("t1").status.state == RUNNING
    update.task_id = "t2"
    await stream.write(WorkerReport(number=3, status=status))
    with pytest.raises(PermissionDenied, match="task t2 is not on node w1"):
        raise error_of((answer := await stream.read()).code, answer.message)
    heartbeat.session_id = "another"
    for report, refusal in (
        (WorkerReport(number=4), InvalidArgument),
        (WorkerReport(number=5, heartbeat=heartbeat), FailedPrecondition),
    ):
        await stream.write(report)
        answer = await stream.read()
        assert answer.number == report.number
        assert isinstance(error_of(answer.code, answer.message), refusal)
    stream.cancel()


async def test_the_report_stream_ends_if_the_reports_end_while_answers_are_queued() -> None:
    async def reports():
        yield WorkerReport(number=1, status={})

    stream = ReportStream(Mock(), Mock(), AsyncMock())
    async with asyncio.timeout(10):
        assert [answer.number async for answer in stream.answers(reports())] == [1]


async def test_a_task_of_an_earlier_boot_gets_traffic_only_once_it_is_confirmed(swarm: DispatcherSwarm) -> None:
    await swarm.create(network("n1"), task("t1", "w1", "n1"))
    agent = await (await swarm.node("w1")).connect(NodeDescription(boot_id="first"))
    await agent.report({"t1": RUNNING})
    await agent.listen()
    await agent.until(lambda: agent.held["peer", "n1", "t1"].ready)
    await swarm.change("w1", lambda node: setattr(node.description, "boot_id", "second"), "nodes")
    await agent.report({"t1": RUNNING})
    await agent.until(lambda: agent.held["task", "t1"].set_aside.only_asks and not agent.held["peer", "n1", "t1"].ready)
    await agent.send([UpdateTaskStatusRequest.Update(task_id="t1", status={"state": RUNNING, "confirmed": True})])
    await agent.until(lambda: agent.held["peer", "n1", "t1"].ready)
