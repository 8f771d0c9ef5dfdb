"""Global services and jobs in a swarm of amd64 and arm64 nodes."""

import asyncio

import pytest

from flota.v1.types_pb2 import Dependency, TaskState
from tests.simulation.orchestration.verdicts import COMPLETED, PAUSED, images, running, verdict
from tests.simulation.orchestration.web import web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run


def image_for(*architectures):
    def change(spec):
        spec.task.container.image = "-".join(architectures)
        del spec.task.placement.platforms[:]
        for architecture in architectures:
            spec.task.placement.platforms.add(os="linux", architecture=architecture)

    return change


def agent(*architectures, mode="global"):
    spec = web(name="agent")
    getattr(spec, mode).SetInParent()
    image_for(*architectures)(spec)
    return spec


async def add_arm(world):
    added = await world.add_node()
    await world.change_node(added, lambda node: setattr(node.description.platform, "architecture", "aarch64"))
    return added


@pytest.mark.parametrize(
    ("mode", "condition"), [("global", Dependency.CONDITION_STARTED), ("global_job", Dependency.CONDITION_COMPLETED)]
)
def test_a_node_of_another_platform_gets_no_task_and_blocks_no_dependent(mode, condition):
    async def story():
        async with World(1).alive(2) as world:
            arm = await add_arm(world)
            world.crashing = lambda task: 2.0 if task.desired_state == TaskState.TASK_STATE_COMPLETE else None
            service_id = await world.create(agent("amd64", mode=mode))
            dependent = web(1)
            dependent.depends_on.add(service="agent", condition=condition)
            await running(world, dependent, 1)
            assert {task.node_id for task in world.tasks(service_id)} == set(world.agents) - {arm}

    run(story())


def test_a_global_service_follows_the_platforms_of_its_image():
    async def story():
        async with World(2).alive(2) as world:
            arm = await add_arm(world)
            service_id = await running(world, agent("amd64", "arm64"), 3)
            await world.update(service_id, image_for("amd64"))
            assert await verdict(world, service_id) == COMPLETED
            await world.until(lambda: not world.agents[arm].running)
            assert images(world, service_id) == ["amd64"] * 2
            await world.roll_back(service_id)
            await world.until(lambda: images(world, service_id) == ["amd64-arm64"] * 3)

    run(story())


def test_an_update_to_an_image_that_no_node_can_run_stops_no_task():
    async def story():
        async with World(3).alive(2) as world:
            service_id = await running(world, agent("amd64"), 2)
            await world.update(service_id, image_for("arm64"))
            assert await verdict(world, service_id, within=3600) == PAUSED
            await asyncio.sleep(60)
            assert images(world, service_id) == ["amd64"] * 2

    run(story())
