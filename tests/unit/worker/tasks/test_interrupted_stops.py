"""A worker dies while it stops a task. The next worker reports the reason, although the program exits with 0."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from flota.v1.task_states import short_name
from flota.v1.types_pb2 import RestartPolicy
from flota.worker.runtime.container import ContainerState, Exit, Phase, Running
from flota.worker.runtime.processes import Completed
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
    await settle()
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
