"""Updates finish with the correct result despite lost nodes, failovers and lack of capacity."""

import asyncio

import pytest

from flota.manager.operations.updates import update_status
from flota.v1.types_pb2 import NodePressure, TaskState, UpdateStatus
from tests.simulation.orchestration.verdicts import (
    COMPLETED,
    CONTINUE,
    PAUSE,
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
from tests.simulation.orchestration.web import RUNNING, Fewest, web
from tests.simulation.orchestration.world import Faults, World
from tests.simulation.virtual_time import run

GIB = 1 << 30


@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("lost_while", [TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_RUNNING])
@pytest.mark.parametrize(("image", "expected"), [("bad", ROLLED_BACK), ("app:2", COMPLETED)])
def test_a_node_lost_in_the_middle_does_not_change_the_verdict(start_first, lost_while, image, expected):
    async def story():
        async with World(200).alive(3) as world:
            world.crashing = lambda task: 2.0 if task.spec.container.image == "bad" else None
            spec = web(1, start_first=start_first)
            spec.update.failure_action = ROLLBACK
            web_id = await running(world, spec, 1)
            await new_image(world, web_id, image)

            def new():
                return [
                    t for t in world.tasks(web_id) if (t.spec.container.image, t.status.state) == (image, lost_while)
                ]

            await world.until(new)
            await world.kill(new()[0].node_id)
            assert await verdict(world, web_id) == expected
            await world.until(lambda: images(world, web_id) == ["app:1" if image == "bad" else image], 30)

    run(story())


@pytest.mark.parametrize(("crash_after", "expected"), [(1.0, PAUSED), (20.0, COMPLETED)])
def test_a_failover_does_not_change_the_update_result(crash_after, expected):
    async def story():
        async with World(201).alive(3) as world:
            spec = web(3)
            spec.update.monitor.seconds = 15
            spec.update.delay.seconds = 14
            web_id = await running(world, spec, 3)
            await new_image(world, web_id, "app:2")
            await world.until(lambda: "app:2" in images(world, web_id))
            [first] = [task for task in world.up(web_id) if task.spec.container.image == "app:2"]
            world.stop_leader()
            await asyncio.sleep(crash_after)
            agent = world.agents[first.node_id]
            agent.running.discard(first.id)
            await agent.report(first.id, TaskState.TASK_STATE_FAILED, "killed")
            # The time without a leader exceeds the update's deadline.
            await asyncio.sleep(700)
            world.start_leader()
            assert await verdict(world, web_id) == expected

    run(story())


def too_large(spec):
    spec.task.resources.reservations.memory_bytes = 1 << 50


def mistyped(spec):
    spec.task.placement.constraints.append("node.labels.zone==eats")


@pytest.mark.parametrize("change", [too_large, mistyped])
@pytest.mark.parametrize("kind", ["stop-first", "start-first", "global"])
@pytest.mark.parametrize(("action", "expected"), [(PAUSE, PAUSED), (CONTINUE, PAUSED), (ROLLBACK, ROLLED_BACK)])
def test_an_update_that_fits_nowhere_stops_nothing_and_fails_at_its_deadline(change, kind, action, expected):
    async def story():
        async with World(202).alive(2) as world:
            spec = web(2, start_first=kind == "start-first")
            if kind == "global":
                getattr(spec, "global").SetInParent()
            spec.update.failure_action = action
            spec.update.deadline.seconds = 30
            web_id = await running(world, spec, 2)
            before = {task.id for task in world.up(web_id)}
            began = world.clock.now()
            await world.update(web_id, change)
            await asyncio.sleep(5)
            for node_id in world.agents:
                await world.change_node(node_id, lambda node: node.spec.annotations.labels.update(rack="7"))
            assert await verdict(world, web_id, 70) == expected
            assert world.clock.now() - began >= 30
            assert "no node" in status(world, web_id).failure
            await asyncio.sleep(60)
            assert {
                task.id for task in world.tasks(web_id) if task.desired_state <= task.status.state == RUNNING
            } == before

    run(story())


def test_a_task_that_never_starts_fails_at_the_default_ten_minute_deadline():
    async def story():
        async with World(203).alive(1) as world:
            web_id = await running(world, web(1, start_first=True), 1)
            world.faults.step = (5000, 5000)
            began = world.clock.now()
            await new_image(world, web_id, "app:2")
            assert await verdict(world, web_id, 610) == PAUSED
            assert world.clock.now() - began >= 600
            assert "did not start within 10m" in status(world, web_id).failure
            assert images(world, web_id) == ["app:1"]

    run(story())


def test_an_old_task_that_crashes_during_a_stuck_update_comes_back_in_its_own_version():
    async def story():
        async with World(204).alive(2) as world:
            web_id = await running(world, web(3), 3)
            await world.update(web_id, mistyped)
            await asyncio.sleep(5)
            for task in world.up(web_id):
                world.agents[task.node_id].running.discard(task.id)
                await world.agents[task.node_id].report(task.id, TaskState.TASK_STATE_FAILED, "killed")
            await world.until(lambda: len(world.up(web_id)) == 3, 30)

    run(story())


@pytest.mark.parametrize("start_first", [False, True])
def test_a_paused_update_finishes_its_current_slot_and_continues_when_resumed(start_first):
    async def story():
        async with World(205, Faults(step=(1, 2))).alive(3) as world:
            spec = web(3, start_first=start_first)
            spec.update.deadline.seconds = 30
            web_id = await running(world, spec, 3)
            await new_image(world, web_id, "app:2")
            await world.until(lambda: len(world.tasks(web_id)) == 4)
            await step(world, web_id, update_status.paused)
            await asyncio.sleep(100)
            await world.kill(next(t.node_id for t in world.up(web_id) if t.spec.container.image == "app:1"))
            await asyncio.sleep(100)
            assert images(world, web_id) == ["app:1", "app:1", "app:2"]
            await step(world, web_id, update_status.resumed)
            assert await verdict(world, web_id) == COMPLETED
            assert images(world, web_id) == ["app:2"] * 3

    run(story())


@pytest.mark.parametrize(("mended", "expected"), [(True, COMPLETED), (False, PAUSED)])
def test_resuming_after_a_failure_evaluates_the_slot_again(mended, expected):
    async def story():
        async with World(206).alive(3) as world:
            world.crashing = lambda task: 1.0 if task.spec.container.image == "app:2" else None
            web_id = await running(world, web(1), 1)
            await new_image(world, web_id, "app:2")
            assert await verdict(world, web_id) == PAUSED
            if mended:
                world.crashing = lambda task: None
            await asyncio.sleep(3)
            await step(world, web_id, update_status.resumed)
            assert await verdict(world, web_id) == expected

    run(story())


def test_spare_capacity_is_promised_to_only_one_replacement_task():
    async def story():
        async with World(207).alive(1, memory=3 * GIB) as world:
            spec = web(2)
            spec.update.parallelism = 2
            spec.task.resources.reservations.memory_bytes = GIB
            web_id = await running(world, spec, 2)

            def larger(spec):
                spec.task.container.image = "app:2"
                spec.task.resources.reservations.memory_bytes = 2 * GIB

            await world.update(web_id, larger)
            assert await verdict(world, web_id, 700) == PAUSED
            assert images(world, web_id) == ["app:1", "app:2"]

    run(story())


@pytest.mark.parametrize("kind", ["stop-first", "start-first", "global"])
def test_a_node_under_pressure_accepts_replacement_tasks_but_no_additional_ones(kind):
    async def story():
        async with World(208).alive(1) as world:
            spec = web(1, start_first=kind == "start-first")
            if kind == "global":
                getattr(spec, "global").SetInParent()
            web_id = await running(world, spec, 1)
            [node_id] = world.agents
            await world.change_node(
                node_id, lambda node: node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
            )
            other_id = await world.create(web(1, "other"))
            await new_image(world, web_id, "app:2")
            assert await verdict(world, web_id, 30) == COMPLETED
            [task] = world.up(web_id)
            world.agents[node_id].running.discard(task.id)
            await world.agents[node_id].report(task.id, TaskState.TASK_STATE_FAILED, "killed")
            await world.until(lambda: len(world.up(web_id)) == 1, 30)
            assert not world.up(other_id)

    run(story())


def test_a_global_service_leaves_the_nodes_that_new_constraints_exclude_at_the_updates_pace():
    async def story():
        async with World(209).alive(3) as world:
            await world.add_node({"zone": "east"})
            spec = web()
            getattr(spec, "global").SetInParent()
            spec.update.delay.seconds = 20
            web_id = await running(world, spec, 4)
            began = world.clock.now()
            await world.update(web_id, lambda spec: spec.task.placement.constraints.append("node.labels.zone==east"))
            assert await verdict(world, web_id) == COMPLETED
            assert len(world.up(web_id)) == 1
            assert world.clock.now() - began >= 40

    run(story())


def test_constraints_that_the_node_satisfies_are_applied_without_a_restart():
    async def story():
        async with World(210).alive(0) as world:
            first = await world.add_node({"zone": "east"})
            web_id = await running(world, web(1, start_first=True), 1)
            second = await world.add_node({"zone": "east"})
            fewest = Fewest(world, web_id)
            await world.update(web_id, lambda spec: spec.task.placement.constraints.append("node.labels.zone==east"))
            await asyncio.sleep(10)
            assert len(world.tasks(web_id)) == 1
            await world.change_node(first, lambda node: node.spec.annotations.labels.clear())
            await world.until(fewest(lambda: [task.node_id for task in world.up(web_id)] == [second]), 30)
            assert (fewest.fewest, status(world, web_id).state) == (1, UpdateStatus.STATE_UNSPECIFIED)

    run(story())


def test_a_task_that_waits_for_a_node_is_replaced_when_its_constraints_are_corrected():
    async def story():
        async with World(211).alive(1) as world:
            spec = web(2)
            mistyped(spec)
            web_id = await world.create(spec)
            await asyncio.sleep(5)
            await world.update(web_id, lambda spec: spec.task.ClearField("placement"))
            assert await verdict(world, web_id, 30) == COMPLETED
            assert len(world.up(web_id)) == 2

    run(story())


def test_an_update_blocked_by_a_dependency_fails_at_its_deadline():
    async def story():
        async with World(212).alive(1) as world:
            db_id = await running(world, web(1, "db"), 1)
            spec = web(1)
            spec.depends_on.add(service="db")
            web_id = await running(world, spec, 1)
            world.faults.refuses = 1.0
            await new_image(world, db_id, "db:2")
            await new_image(world, web_id, "app:2")
            assert await verdict(world, web_id, 650) == PAUSED
            assert status(world, web_id).failure == "it waited 10m0s for service db to start"
            assert images(world, web_id) == ["app:1"]

    run(story())
