"""A task that crashes while no manager answers is restarted in place, by its service's policy."""

import asyncio
from dataclasses import replace

import pytest

from flota.v1.types_pb2 import HealthConfig, RestartPolicy, TaskState
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution.processes import Completed
from tests.unit.worker.node import SHUTDOWN, Life, Node, task, virtual


class Alone(Node):
    """A node whose managers are unreachable until `managers` is set."""

    def parts(self):
        self.managers = asyncio.Event()
        return replace(super().parts(), managers_take_over=self._take_over)

    async def _take_over(self, task_id, status, timeout_seconds):
        try:
            return await asyncio.wait_for(self.managers.wait(), timeout_seconds)
        except TimeoutError:
            return False


async def crashed(node, made, code=1):
    one = Life(node, made)
    await one.until("RUNNING")
    node.end(made.id, code)
    return one


@virtual
async def test_a_crashed_task_restarts_after_its_delay_and_reports_the_restart():
    node = Alone()
    one = await crashed(node, task())
    await asyncio.sleep(4.9)
    assert (node.notes.count("launch"), node.attached) == (1, set())
    assert one.controller.status.container.unhealthy
    await asyncio.sleep(0.2)
    status = one.controller.status
    assert (node.notes.count("launch"), status.container.local_restarts, status.container.unhealthy) == (2, 1, False)
    assert "restarted once by its node" in status.message
    assert one.states[-1] == "RUNNING"


@virtual
async def test_a_restarted_task_is_unhealthy_until_its_check_passes():
    node, made = Alone(), task()
    made.spec.container.healthcheck.CopyFrom(HealthConfig(test=["CMD", "check"]))
    one = await crashed(node, made)
    node.health = lambda: Completed(1, "")
    await asyncio.sleep(40)
    assert (node.notes.count("launch"), one.controller.status.container.unhealthy) == (2, True)
    node.health = lambda: Completed(0, "")
    await asyncio.sleep(30)
    assert one.controller.status.container.healthy


@pytest.mark.parametrize(
    ("policy", "job", "code", "starts", "end"),
    [
        (RestartPolicy(condition=RestartPolicy.CONDITION_NONE), False, 1, 1, "FAILED"),
        (RestartPolicy(condition=RestartPolicy.CONDITION_ON_FAILURE), False, 0, 1, "COMPLETE"),
        (RestartPolicy(), True, 0, 1, "COMPLETE"),
        (RestartPolicy(max_attempts=2), False, 0, 3, "COMPLETE"),
        (RestartPolicy(max_attempts=2), True, 1, 3, "FAILED"),
    ],
)
@virtual
async def test_local_restarts_follow_the_restart_policy(policy, job, code, starts, end):
    node, made = Alone(), task()
    made.spec.restart.CopyFrom(policy)
    if job:
        made.desired_state = TaskState.TASK_STATE_COMPLETE
        made.job_iteration.index = 1
    one = await crashed(node, made, code)
    for _ in range(5):
        await asyncio.sleep(100)
        node.end(made.id, code)
    assert (node.notes.count("launch"), one.states[-1]) == (starts, end)


@virtual
async def test_attempts_and_backoff_continue_from_those_of_the_slot():
    node, made = Alone(), task()
    made.spec.restart.max_attempts = 9
    made.restarts.attempts = made.restarts.short_runs = 8
    one = await crashed(node, made)
    await asyncio.sleep(20)
    assert node.notes.count("launch") == 1
    await asyncio.sleep(10)
    node.end(made.id, 1)
    await one.until("FAILED")
    assert node.notes.count("launch") == 2


@pytest.mark.parametrize("what", ["a manager answers", "it is told to stop", "it cannot be created"])
@virtual
async def test_the_crash_is_reported_if_the_task_is_not_restarted(what):
    node = Alone()
    one = await crashed(node, task())
    if what == "it cannot be created":
        node.failures["create"] = [ContainerError("no space")] * 100
        await asyncio.sleep(60)
    await asyncio.sleep(1)
    if what == "it is told to stop":
        one.want(SHUTDOWN)
    else:
        node.managers.set()
    await one.until("FAILED")
    assert (node.notes.count("launch"), one.controller.status.container.exit_code) == (1, 1)


@virtual
async def test_a_task_that_may_have_been_replaced_is_not_restarted():
    node, made = Alone(), task()
    made.set_aside.SetInParent()
    one = await crashed(node, made)
    await one.until("FAILED")
    assert node.notes.count("launch") == 1


@virtual
async def test_every_later_status_says_when_the_first_run_began_and_ended():
    node = Alone()
    one = Life(node, task())
    await one.until("RUNNING")
    began = one.controller.status.timestamp
    node.end(one.controller.id, 1)
    await asyncio.sleep(1)
    ended = one.controller.status.container.first_ended_at
    await asyncio.sleep(10)
    node.managers.set()
    node.end(one.controller.id, 1)
    await one.until("FAILED")
    container = one.controller.status.container
    assert ended.seconds
    assert (container.running_at, container.first_ended_at) == (began, ended)
