"""A worker dies while it stops a task. The next worker finishes that stop, and reports its reason."""

import asyncio
import signal
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from flota.specs.task_states import short_name
from flota.v1.types_pb2 import RestartPolicy
from flota.worker.runtime.container import ContainerState, Exit, Phase, Running
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.journal import Journal
from flota.worker.tasks.state_machine import COMPLETE, SHUTDOWN
from tests.unit.worker.node import Node, found, virtual
from tests.unit.worker.tasks.support import CHECKED, ID, task_with
from tests.unit.worker.workers import Worker, settle, update

JOB = {"job_iteration": {}, "desired_state": COMPLETE}


async def drain_job(worker):
    worker.tasks.apply(update(task_with(**JOB)), complete=True)
    await settle()
    worker.tasks.apply(update(task_with(**JOB | {"desired_state": SHUTDOWN})), complete=True)


async def shut_down_machine(worker):
    worker.tasks.apply(update(task_with(**JOB)), complete=True)
    await settle()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(worker.tasks.end_all(), 1)


async def fail_health_check(worker):
    worker.tasks.apply(update(task_with({"healthcheck": CHECKED})), complete=True)
    await settle()
    worker.node.health = lambda: Completed(1, "no answer")


async def fail_hook(worker):
    worker.tasks.apply(update(task_with({"post_start": [{"command": ["false"]}]})), complete=True)


async def crash_after_signal(tmp_path, cause):
    """Return the node, whose program has received its signal and still runs."""
    worker = Worker(tmp_path, Node(obeys={}))
    await cause(worker)
    await settle()
    assert worker.node.notes[-1] == "SIGTERM"
    await worker.crash()
    worker.node.health = lambda: Completed(0, "")
    return worker.node


@pytest.mark.parametrize("has_exited", [True, False], ids=["exited", "still stopping"])
@pytest.mark.parametrize(
    ("cause", "state", "error"),
    [
        (drain_job, "SHUTDOWN", ""),
        (shut_down_machine, "SHUTDOWN", ""),
        (fail_health_check, "FAILED", "no answer"),
        (fail_hook, "FAILED", "post_start"),
    ],
)
@virtual
async def test_the_next_worker_reports_why_the_task_was_stopped(tmp_path, cause, state, error, has_exited):
    node = await crash_after_signal(tmp_path, cause)
    # The record also survives a worker that only compacts the journal.
    await Worker(tmp_path, node, {ID: found(Phase.RUNNING)}).crash()
    if has_exited:
        node.end(ID, 0)
    worker = Worker(tmp_path, node, {ID: found(Phase.ENDED, 0) if has_exited else found(Phase.RUNNING)})
    await asyncio.sleep(1)
    node.end(ID, 0)
    await settle()
    status = worker.tasks.status(ID)
    assert (short_name(status.state), status.container.exit_code, bool(status.error)) == (state, 0, bool(error))
    assert error in status.error


@virtual
async def test_a_job_that_succeeds_without_a_worker_is_complete_though_it_is_then_drained(tmp_path):
    node = Node()
    worker = Worker(tmp_path, node)
    worker.tasks.apply(update(task_with(**JOB)), complete=True)
    await settle()
    await worker.crash()
    node.end(ID, 0)
    worker = Worker(tmp_path, node, {ID: found(Phase.ENDED, 0)})
    worker.tasks.apply(update(task_with(**JOB | {"desired_state": SHUTDOWN})), complete=True)
    await settle()
    assert worker.reports == {ID: "COMPLETE"}


@virtual
async def test_a_power_loss_during_a_stop_is_reported_as_a_loss(tmp_path):
    await crash_after_signal(tmp_path, shut_down_machine)
    node, exit = Node(), Exit(None, by_reboot=True)
    node.take(ID)
    node.exits[ID].set_result(exit)
    worker = Worker(tmp_path, node, {ID: ContainerState(Phase.ENDED, exit=exit)})
    await settle()
    assert (worker.reports, worker.tasks.status(ID).lost) == ({ID: "FAILED"}, True)


@virtual
async def test_a_record_that_a_full_disk_has_left_behind_does_not_stop_a_later_program(tmp_path):
    node = await crash_after_signal(tmp_path, fail_health_check)
    worker = Worker(tmp_path, node, {ID: ContainerState(Phase.RUNNING, pid=4712)})
    await settle()
    assert (worker.tasks.running, node.notes.count("SIGTERM")) == (1, 1)


@pytest.mark.parametrize(("has_exited", "state"), [(False, "RUNNING"), (True, "COMPLETE")])
@virtual
async def test_a_stop_does_not_apply_to_a_program_that_was_restarted_in_place(tmp_path, has_exited, state):
    async def no_manager(task_id, status, seconds):
        await asyncio.sleep(seconds)
        return False

    node = Node()
    node.parts = lambda: replace(Node.parts(node), managers_take_over=no_manager)
    worker = Worker(tmp_path, node)
    restart = {"condition": RestartPolicy.CONDITION_ON_FAILURE, "delay": {"seconds": 2}}
    worker.tasks.apply(update(task_with({"healthcheck": CHECKED}, restart)), complete=True)
    await settle()
    codes = iter([1])
    node.health = lambda: Completed(next(codes, 0), "")
    # The worker dies before the new program's first health check.
    launched = asyncio.Event()
    node.launch = AsyncMock(side_effect=lambda _: launched.set() or Running(4711, ID))
    await asyncio.wait_for(launched.wait(), 60)
    await worker.crash()
    if has_exited:
        node.end(ID, 0)
    worker = Worker(tmp_path, node, {ID: found(Phase.ENDED, 0) if has_exited else found(Phase.RUNNING)})
    await settle()
    assert (short_name(worker.tasks.status(ID).state), node.notes.count("SIGTERM")) == (state, 1)


class DeafNode(Node):
    """A node whose programs ignore their stop signal. `signals` has the name and time of each signal."""

    def __init__(self, **fields):
        super().__init__(obeys={}, **fields)
        self.signals = []

    async def signal(self, container_id, number):
        self.signals.append((signal.Signals(number).name, round(asyncio.get_running_loop().time())))
        await super().signal(container_id, number)


async def stop_at_5(tmp_path, node, **container):
    """Return a worker that begins to stop a task at second 5, with a grace period of 60 seconds."""
    container["stop_grace_period"] = {"seconds": 60}
    worker = Worker(tmp_path, node)
    worker.tasks.apply(update(task_with(container)), complete=True)
    await settle()
    worker.tasks.apply(update(task_with(container, desired_state=SHUTDOWN)), complete=True)
    return worker


@pytest.mark.parametrize(
    ("hook_seconds", "downtime", "signals"),
    [
        pytest.param(1, 10, [("SIGTERM", 6), ("SIGKILL", 65)], id="after the signal: nothing is repeated"),
        pytest.param(1, 100, [("SIGTERM", 6), ("SIGKILL", 110)], id="grace period over: killed at once"),
        pytest.param(8, 10, [("SIGTERM", 28), ("SIGKILL", 65)], id="in the hook: it runs again, same deadline"),
        pytest.param(8, 100, [("SIGTERM", 118), ("SIGKILL", 128)], id="over before the signal: 10 s to exit"),
    ],
)
@virtual
async def test_the_next_worker_continues_the_stop(tmp_path, hook_seconds, downtime, signals):
    node = DeafNode(delays={"hook": hook_seconds})
    worker = await stop_at_5(tmp_path, node, pre_stop=[{"command": ["false"]}])
    await settle()
    await worker.crash()
    await asyncio.sleep(downtime)
    await Worker(tmp_path, node, {ID: found(Phase.RUNNING)}).crash()
    worker = Worker(tmp_path, node, {ID: found(Phase.RUNNING)})
    await asyncio.sleep(200)
    assert (node.signals, node.notes.count("hook false")) == (signals, 1)
    assert worker.tasks.status(ID).error == (
        "killed: it had not ended after its stop grace period of 60 s; hook 1 of pre_stop failed: exit code 1"
    )


@virtual
async def test_the_signal_is_sent_if_the_journal_does_not_say_that_it_was(tmp_path):
    node = DeafNode()
    worker = await stop_at_5(tmp_path, node)
    await settle()
    await worker.crash()
    # Release 0.8.0 records only the reason of a stop.
    journal = Journal(tmp_path / "journal")
    known = journal.open()[ID]
    journal.observed(ID, known.status, ending=known.ending)
    journal.close()
    Worker(tmp_path, node, {ID: found(Phase.RUNNING)})
    await asyncio.sleep(200)
    assert node.signals == [("SIGTERM", 5), ("SIGTERM", 10), ("SIGKILL", 70)]


@virtual
async def test_an_unhealthy_task_gets_no_second_signal_when_the_managers_stop_it_too(tmp_path):
    node = DeafNode()
    worker = Worker(tmp_path, node)
    await fail_health_check(worker)
    await settle()
    worker.tasks.apply(update(task_with({"healthcheck": CHECKED}, desired_state=SHUTDOWN)), complete=True)
    await asyncio.sleep(60)
    signalled_at = node.signals[0][1]
    assert node.signals == [("SIGTERM", signalled_at), ("SIGKILL", signalled_at + 10)]


@virtual
async def test_a_program_that_was_restarted_in_place_gets_its_own_signal_and_grace_period(tmp_path):
    async def no_manager(task_id, status, seconds):
        await asyncio.sleep(seconds)
        return False

    node = DeafNode()
    node.parts = lambda: replace(Node.parts(node), managers_take_over=no_manager)
    worker = Worker(tmp_path, node)
    restart = {"condition": RestartPolicy.CONDITION_ON_FAILURE}
    worker.tasks.apply(update(task_with({"healthcheck": CHECKED}, restart)), complete=True)
    await settle()
    node.health = lambda: Completed(1, "no answer")
    await asyncio.sleep(120)
    names, times = zip(*node.signals[:4], strict=True)
    assert (names, times[3] - times[2]) == (("SIGTERM", "SIGKILL") * 2, 10)
