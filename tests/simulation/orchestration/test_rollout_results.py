"""The result of a change when tasks exit with 0, are not restarted, or have failed long ago."""

import asyncio

import pytest

from flota.manager.operations.updates import update_status
from flota.manager.orchestrator import loop
from flota.manager.orchestrator.rollout import dependencies
from flota.manager.orchestrator.rollout.results import evaluated
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.types_pb2 import NodeAvailability, RestartPolicy, RolloutCause, TaskState
from tests.simulation.orchestration.quick_world import QuickWorld
from tests.simulation.orchestration.verdicts import COMPLETED, PAUSED, images, new_image, running, status, step, verdict
from tests.simulation.orchestration.web import web
from tests.simulation.orchestration.world import World
from tests.unit.worker.node import virtual

DRAIN = NodeAvailability.NODE_AVAILABILITY_DRAIN


class CleanExitWorld(QuickWorld):
    """Tasks that end by themselves exit with 0."""

    def exits(self, task):
        return task.spec.container.image == "exits"

    def end_of(self, task_id):
        return TaskState.TASK_STATE_COMPLETE

    def rollout(self, service_id):
        return evaluated(self.store, self.store.services.get(service_id), self.clock.now()).rollout

    async def crash(self, service_id):
        await self.until(lambda: self.up(service_id))
        [task] = self.up(service_id)
        self.agents[task.node_id].running.discard(task.id)
        await self.agents[task.node_id].report(task.id, TaskState.TASK_STATE_FAILED, "ended")
        await asyncio.sleep(1)


def with_restarts(condition, replicas):
    spec = web(replicas)
    spec.task.restart.condition = condition
    return spec


@pytest.mark.parametrize("replicas", [1, 10])
@virtual
async def test_a_version_that_exits_with_0_fails_again_when_its_update_is_resumed(replicas):
    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(RestartPolicy.CONDITION_ON_FAILURE, replicas), replicas)
        await new_image(world, id, "exits")
        assert await verdict(world, id) == PAUSED
        await asyncio.sleep(10)
        await step(world, id, update_status.resumed)
        assert await verdict(world, id) == PAUSED
        assert images(world, id) == ["app:1"] * (replicas - 1)


@virtual
async def test_an_update_to_a_version_that_exits_with_0_pauses_even_if_it_adds_a_replica():
    def change(spec):
        spec.task.container.image, spec.replicated.replicas = "exits", 11

    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(RestartPolicy.CONDITION_ON_FAILURE, 10), 10)
        await world.update(id, change)
        assert await verdict(world, id) == PAUSED
        assert images(world, id) == ["app:1"] * 9


@virtual
async def test_a_drained_task_that_may_not_be_replaced_is_given_up():
    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(RestartPolicy.CONDITION_NONE, 3), 3)
        await world.set_availability(world.up(id)[0].node_id, DRAIN)
        await asyncio.sleep(10)
        rollout = world.rollout(id)
        assert (rollout.phase, rollout.cause) == (Rollout.PHASE_FAILED, RolloutCause.ROLLOUT_CAUSE_TASK_FAILED)
        assert "will not be restarted" in rollout.message


@virtual
async def test_failures_before_a_long_run_are_no_crash_loop():
    async with CleanExitWorld().alive() as world:
        id = await running(world, web(1), 1)
        for _ in range(3):
            await asyncio.sleep(3600)
            await world.crash(id)
        assert not world.rollout(id).cause
        await world.crash(id)
        await world.crash(id)
        assert world.rollout(id).cause == RolloutCause.ROLLOUT_CAUSE_CRASH_LOOP


@virtual
async def test_a_global_job_names_the_node_that_went_down_during_its_task():
    async with CleanExitWorld().alive() as world:
        slow, spec = next(iter(world.agents)), with_restarts(RestartPolicy.CONDITION_ON_FAILURE, 1)
        spec.global_job.SetInParent()
        world.exits = lambda task: task.node_id != slow
        id = await world.create(spec)
        await asyncio.sleep(10)
        for node_id in list(world.agents)[:2]:
            await world.kill(node_id)
        assert list(world.rollout(id).skipped) == ["the job has not completed on unreachable node node1"]


@virtual
async def test_a_waiting_service_reads_a_large_dependency_only_at_intervals(monkeypatch):
    surveys, survey = [], dependencies.survey
    monkeypatch.setattr(dependencies, "survey", lambda *args: surveys.append(args) or survey(*args))
    # The 30 tasks count as 30,000.
    monkeypatch.setattr(loop, "_PAUSE_PER_TASK", 0.1)
    async with World(1).alive() as world:
        await world.create(web(30, "db"))
        spec = web(1)
        spec.depends_on.add(service="db")
        await running(world, spec, 1)
        assert len(surveys) <= 5


@pytest.mark.parametrize("condition", [RestartPolicy.CONDITION_NONE, RestartPolicy.CONDITION_ON_FAILURE])
@pytest.mark.parametrize("change", ["force", "monitor"])
@virtual
async def test_a_run_that_hung_fails_only_the_update_that_replaces_it(condition, change):
    def again(spec):
        spec.task.force_update += 1

    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(condition, 1), 1)
        await new_image(world, id, "exits")
        assert await verdict(world, id) == PAUSED
        failure = status(world, id).failure
        await world.update(id, again if change == "force" else lambda spec: spec.update.monitor.SetInParent())
        await asyncio.sleep(20)
        assert world.rollout(id).phase == Rollout.PHASE_SUCCEEDED
        assert "--update-monitor 0" in failure


@pytest.mark.parametrize("condition", [RestartPolicy.CONDITION_NONE, RestartPolicy.CONDITION_ON_FAILURE])
@virtual
async def test_a_run_may_complete_after_the_successors_of_a_hung_run_have_failed(condition):
    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(condition, 1), 1)
        world.exits, world.end_of = lambda task: task.replaces, lambda _: TaskState.TASK_STATE_FAILED
        await new_image(world, id, "crashes")
        assert await verdict(world, id) == PAUSED
        await asyncio.sleep(600)
        await world.until(lambda: not world.up(id))
        del world.end_of
        await new_image(world, id, "exits")
        assert await verdict(world, id) == COMPLETED


@virtual
async def test_a_second_version_that_exits_with_0_costs_a_server_no_further_replica():
    async with CleanExitWorld().alive() as world:
        id = await running(world, with_restarts(RestartPolicy.CONDITION_ON_FAILURE, 10), 10)
        world.exits = lambda task: task.spec.container.image != "app:1"
        for image in ("app:2", "app:3"):
            await new_image(world, id, image)
            assert await verdict(world, id) == PAUSED
        assert images(world, id) == ["app:1"] * 9
