"""Crashes, drains and other events during a stuck or failed update."""

import asyncio

import pytest

from flota.manager.operations.updates import update_status
from flota.v1.types_pb2 import Dependency, NodeAvailability, RestartPolicy, TaskState, UpdateStatus
from tests.simulation.orchestration.verdicts import (
    COMPLETED,
    PAUSED,
    ROLLBACK,
    ROLLED_BACK,
    images,
    new_image,
    running,
    status,
    step,
    verdict,
)
from tests.simulation.orchestration.web import RUNNING, web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run

ACTIVE, DRAIN, PAUSE = (
    NodeAvailability.NODE_AVAILABILITY_ACTIVE, NodeAvailability.NODE_AVAILABILITY_DRAIN,
    NodeAvailability.NODE_AVAILABILITY_PAUSE,
)  # fmt: skip


def bad_crashes(task):
    return 2.0 if task.spec.container.image == "bad" else None


def fits_nowhere(spec):
    spec.task.container.image = "app:2"
    spec.task.resources.reservations.nano_cpus = 1000 * 10**9


async def crash(world, task, state=TaskState.TASK_STATE_FAILED):
    world.agents[task.node_id].running.discard(task.id)
    await world.agents[task.node_id].report(task.id, state, "ended")


def slowly(replicas):
    spec = web(replicas)
    spec.update.delay.seconds = 10
    return spec


def everywhere():
    spec = web()
    getattr(spec, "global").SetInParent()
    spec.update.failure_action = ROLLBACK
    return spec


@pytest.mark.parametrize("start_first", [False, True])
def test_after_a_reboot_the_old_version_comes_back_if_the_new_one_fits_nowhere(start_first):
    async def story():
        async with World(230).alive(1) as world:
            [node] = world.agents
            web_id = await running(world, web(1, start_first=start_first), 1)
            await world.update(web_id, fits_nowhere)
            await asyncio.sleep(5)
            await world.kill(node)
            await asyncio.sleep(30)
            await world.revive(node)
            await world.until(lambda: images(world, web_id) == ["app:1"], 30)
            assert await verdict(world, web_id, 700) == PAUSED
            await asyncio.sleep(1)
            await world.add_node(cpus=2000)
            await asyncio.sleep(30)
            assert images(world, web_id) == ["app:1"]

    run(story())


@pytest.mark.parametrize("crashes_first", [False, True])
@pytest.mark.parametrize("start_first", [False, True])
def test_a_pending_restart_is_not_dropped_for_an_unschedulable_new_task(start_first, crashes_first):
    async def story():
        async with World(231).alive(1) as world:
            web_id = await running(world, web(1, start_first=start_first), 1)
            steps = [lambda: world.update(web_id, fits_nowhere), lambda: crash(world, world.up(web_id)[0])]
            for take in reversed(steps) if crashes_first else steps:
                await take()
                await asyncio.sleep(2)
            await world.until(lambda: images(world, web_id) == ["app:1"], 30)

    run(story())


@pytest.mark.parametrize("while_it_runs", [False, True])
def test_an_old_task_is_restarted_beside_a_new_one_that_has_failed(while_it_runs):
    async def story():
        async with World(232).alive(2) as world:
            world.crashing = bad_crashes
            web_id = await running(world, web(1, start_first=True), 1)
            [old] = world.up(web_id)
            await new_image(world, web_id, "bad")
            assert await verdict(world, web_id) == PAUSED
            await asyncio.sleep(30)
            await world.until(lambda: ("bad" in images(world, web_id)) == while_it_runs)
            await crash(world, old)
            await asyncio.sleep(30)
            assert "app:1" in images(world, web_id)

    run(story())


def test_a_crashed_task_keeps_its_version_though_the_failed_update_publishes_a_port():
    def bad_with_port(spec):
        spec.task.container.image = "bad"
        spec.endpoint.ports.add(target_port=80, published_port=8080)

    async def story():
        async with World(233).alive(2) as world:
            world.crashing = bad_crashes
            web_id = await running(world, slowly(2), 2)
            await world.update(web_id, bad_with_port)
            assert await verdict(world, web_id) == PAUSED
            [old] = [task for task in world.up(web_id) if task.spec.container.image == "app:1"]
            await crash(world, old)
            await asyncio.sleep(30)
            assert "app:1" in images(world, web_id)
            await world.roll_back(web_id)
            assert await verdict(world, web_id) == ROLLED_BACK
            assert [len(task.endpoint.ports) for task in world.up(web_id)] == [0, 0]

    run(story())


@pytest.mark.parametrize("action", [0, ROLLBACK])
@pytest.mark.parametrize("condition", [RestartPolicy.CONDITION_NONE, RestartPolicy.CONDITION_ON_FAILURE])
def test_a_failed_update_does_not_cause_a_completed_task_to_run_again(condition, action):
    async def story():
        async with World(234).alive(1) as world:
            spec = web(1)
            spec.task.restart.condition = condition
            spec.update.failure_action = action
            spec.update.deadline.seconds = 20
            web_id = await running(world, spec, 1)
            await world.update(web_id, fits_nowhere)
            outcome = await verdict(world, web_id)
            await asyncio.sleep(5)
            known = {task.id for task in world.tasks(web_id)}
            await crash(world, world.up(web_id)[0], TaskState.TASK_STATE_COMPLETE)
            await asyncio.sleep(60)
            assert ({task.id for task in world.tasks(web_id)}, status(world, web_id).state) == (known, outcome)

    run(story())


def test_a_node_that_missed_the_rollback_does_not_turn_it_into_a_completed_update():
    async def story():
        async with World(235).alive(2) as world:
            web_id = await running(world, everywhere(), 2)
            await new_image(world, web_id, "bad")
            await world.until(lambda: "bad" in images(world, web_id))
            [first] = [task.node_id for task in world.up(web_id) if task.spec.container.image == "bad"]
            await world.set_availability(first, PAUSE)
            world.crashing = lambda task: None if task.node_id == first else bad_crashes(task)
            assert await verdict(world, web_id) == ROLLED_BACK
            failure = status(world, web_id).failure
            await world.set_availability(first, ACTIVE)
            await world.until(lambda: images(world, web_id) == ["app:1"] * 2)
            assert (await verdict(world, web_id), status(world, web_id).failure) == (ROLLED_BACK, failure)

    run(story())


def test_a_node_that_missed_a_completed_update_does_not_roll_all_others_back():
    async def story():
        async with World(236).alive(3) as world:
            web_id = await running(world, everywhere(), 3)
            late = next(iter(world.agents))
            await world.set_availability(late, PAUSE)
            await new_image(world, web_id, "bad")
            assert await verdict(world, web_id) == COMPLETED
            world.crashing = lambda task: bad_crashes(task) if task.node_id == late else None
            await world.set_availability(late, ACTIVE)
            await asyncio.sleep(60)
            assert status(world, web_id).state == PAUSED
            assert [task.spec.container.image for task in world.up(web_id) if task.node_id != late] == ["bad"] * 2

    run(story())


def test_a_leader_whose_clock_is_behind_comes_to_the_same_verdict():
    async def story():
        async with World(237).alive(3) as world:
            world.crashing = bad_crashes
            web_id = await running(world, slowly(4), 4)
            await asyncio.sleep(300)
            world.stop_leader()
            await new_image(world, web_id, "bad")
            await step(world, web_id, lambda service, now: update_status.begun(service, "update in progress", now + 90))
            world.start_leader()
            assert await verdict(world, web_id) == PAUSED
            assert images(world, web_id).count("app:1") == 3

    run(story())


def test_a_new_leader_waits_for_node_reports_before_completing_an_update():
    async def story():
        async with World(238).alive(1) as world:
            web_id = await running(world, web(1), 1)
            await new_image(world, web_id, "app:2")
            await world.until(lambda: images(world, web_id) == ["app:2"])
            world.stop_leader()
            await asyncio.sleep(20)
            world.start_leader()
            await asyncio.sleep(0.5)
            assert status(world, web_id).state == UpdateStatus.STATE_UPDATING
            assert await verdict(world, web_id, 5) == COMPLETED

    run(story())


def test_scaling_to_zero_does_not_complete_an_update_that_never_ran():
    async def story():
        async with World(239).alive(1) as world:
            web_id = await running(world, web(1), 1)
            await world.update(web_id, fits_nowhere)
            await asyncio.sleep(5)
            await world.change(web_id, lambda service: setattr(service.spec.replicated, "replicas", 0))
            await asyncio.sleep(10)
            assert status(world, web_id).state == UpdateStatus.STATE_UNSPECIFIED

    run(story())


@pytest.mark.parametrize("why", ["stopped", "waits"])
def test_the_rollback_of_a_service_without_tasks_ends(why):
    async def story():
        async with World(240).alive(1) as world:
            spec = web(1)
            spec.stopped = why == "stopped"
            spec.depends_on.add(service="db")
            web_id = await world.create(spec)
            await new_image(world, web_id, "app:2")
            await world.roll_back(web_id)
            assert await verdict(world, web_id, 10) == ROLLED_BACK

    run(story())


@pytest.mark.parametrize("job_ends", ["well", "badly", "badly again and again"])
def test_an_update_waits_for_a_running_job_but_not_for_a_failing_one(job_ends):
    async def story():
        async with World(241).alive(1) as world:
            web_id = await running(world, web(1), 1)
            job = web(name="migrate")
            job.replicated_job.total_completions = 1
            if job_ends == "badly":
                job.task.restart.condition = RestartPolicy.CONDITION_NONE
            job_id = await world.create(job)

            def after_the_job(spec):
                spec.task.container.image = "app:2"
                spec.depends_on.add(service="migrate", condition=Dependency.CONDITION_COMPLETED)

            await world.update(web_id, after_the_job)
            await asyncio.sleep(2000)
            [task] = world.tasks(job_id)
            assert (task.status.state, status(world, web_id).state) == (RUNNING, UpdateStatus.STATE_UPDATING)
            well = job_ends == "well"
            world.faults.refuses = 0.0 if well else 1.0
            await crash(world, task, TaskState.TASK_STATE_COMPLETE if well else TaskState.TASK_STATE_FAILED)
            assert await verdict(world, web_id, 700) == (COMPLETED if well else PAUSED)

    run(story())


def test_resume_retries_a_slot_whose_task_may_not_restart():
    async def story():
        async with World(242).alive(1) as world:
            world.crashing = bad_crashes
            spec = web(2)
            spec.task.restart.condition = RestartPolicy.CONDITION_NONE
            web_id = await running(world, spec, 2)
            await new_image(world, web_id, "bad")
            assert await verdict(world, web_id) == PAUSED
            await asyncio.sleep(5)
            world.crashing = lambda task: None
            await step(world, web_id, update_status.resumed)
            assert await verdict(world, web_id) == COMPLETED
            assert images(world, web_id) == ["bad"] * 2

    run(story())


def test_a_drain_does_not_wait_for_a_paused_unschedulable_update():
    async def story():
        async with World(243).alive(2) as world:
            web_id = await running(world, web(1), 1)
            drained = world.up(web_id)[0].node_id
            await world.update(web_id, fits_nowhere)
            await asyncio.sleep(5)
            await step(world, web_id, update_status.paused)
            await world.set_availability(drained, DRAIN)
            await world.until(lambda: images(world, web_id) == ["app:1"] and not world.agents[drained].running, 30)

    run(story())


def test_failures_up_to_exactly_the_ratio_are_tolerated():
    async def story():
        async with World(244).alive(2) as world:
            world.crashing = lambda task: bad_crashes(task) if task.slot <= 7 else None
            spec = web(10)
            spec.update.parallelism = 0
            spec.update.max_failure_ratio = 0.7
            web_id = await running(world, spec, 10)
            await new_image(world, web_id, "bad")
            assert await verdict(world, web_id) == COMPLETED
            assert status(world, web_id).message == "update completed, though 7 of 10 new tasks failed"

    run(story())
