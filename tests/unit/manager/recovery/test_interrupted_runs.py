"""Runs that were active in the backup from which a swarm is recovered."""

import asyncio
import copy

from flota.manager.controllers.schedules.decide import decide
from flota.specs.task_states import RELEASE_SLOT
from flota.v1.control_pb2 import RunServiceRequest
from flota.v1.schedules_pb2 import JobRun
from flota.v1.types_pb2 import RestartPolicy, TaskState
from tests.unit.manager.recovery.swarm import in_virtual_time


async def create_jobs(swarm, **fields):
    for name, condition in (("once", RestartPolicy.CONDITION_NONE), ("again", RestartPolicy.CONDITION_ON_FAILURE)):
        task = {"restart": {"condition": condition}}
        await swarm.create(name, replicated_job={"total_completions": 1}, task=task, **fields)


async def recover_while_active(swarm, *names):
    """Return the number of tasks that each service has afterwards."""
    async with swarm.leading():
        assert all(map(swarm.places, names))
    await swarm.lose()
    async with swarm.leading():
        await swarm.start()
        await asyncio.sleep(600)
    return [len(swarm.places(name)) for name in names]


@in_virtual_time
async def test_an_active_job_is_repeated_only_if_its_restart_policy_allows_it(swarm):
    await create_jobs(swarm)
    assert await recover_while_active(swarm, "once", "again") == [0, 1]
    assert sum(task.status.error.startswith("outcome unknown") for task in swarm.store.tasks) == 2


@in_virtual_time
async def test_an_active_run_is_repeated_only_if_its_restart_policy_allows_it(swarm):
    await create_jobs(swarm, schedule={"cron": "@yearly"})
    for name in ("once", "again"):
        await swarm.control.RunService(RunServiceRequest(service_id=name), None)
    assert await recover_while_active(swarm, "once", "again") == [0, 1]
    [run] = swarm.service("once").schedule_status.history
    assert (run.state, run.message[:15]) == (JobRun.STATE_FAILED, "outcome unknown")


@in_virtual_time
async def test_an_at_most_once_run_that_was_due_after_the_backup_is_not_caught_up(swarm):
    await create_jobs(swarm, schedule={"cron": "@hourly"})
    await asyncio.sleep(3610)
    await swarm.lose()
    for name, starts in (("once", False), ("again", True)):
        stored = swarm.service(name)
        service = decide(stored, swarm.store, swarm.clock.now()).changed or stored
        assert service.schedule_status.HasField("active") == starts


@in_virtual_time
async def test_an_active_release_command_is_not_repeated(swarm):
    await swarm.create("web", replicated={"replicas": 1}, release={"command": ["migrate"]})
    await recover_while_active(swarm, "web")
    assert [task.slot for task in swarm.store.tasks] == [RELEASE_SLOT]
    assert "may have run" in swarm.service("web").update_status.message


@in_virtual_time
async def test_an_at_most_once_global_job_is_not_repeated_on_a_replacement_node(swarm):
    await swarm.add_node("old")
    for name in ("active", "complete"):
        await swarm.create(name, global_job={}, task={"restart": {"condition": RestartPolicy.CONDITION_NONE}})
    await swarm.create("again", global_job={}, task={"restart": {"condition": RestartPolicy.CONDITION_ON_FAILURE}})
    async with swarm.leading():
        assert (0, "old") in swarm.places("active")
    for task in copy.deepcopy(swarm.store.tasks.by("service", swarm.service("complete").id)):
        task.status.state = TaskState.TASK_STATE_COMPLETE
        await swarm.put(task)
    await swarm.lose()
    async with swarm.leading():
        await swarm.replace(old="n1")
        await swarm.start()
        await asyncio.sleep(600)
    assert swarm.places("active") == swarm.places("complete") == [(0, "n2")]
    assert swarm.places("again") == [(0, "n1"), (0, "n2")]
