"""The wall clock is corrected while the swarm runs, as NTP does after a boot with a wrong hardware clock."""

import asyncio

import pytest

from flota.v1.types_pb2 import RestartPolicy, UpdateStatus
from tests.simulation.orchestration.stories import story

STEPS = [600, 3600, 365 * 86400]


def set_version(version):
    return lambda spec: spec.task.container.env.append(f"V={version}")


async def lead_with_clock_ahead(world, seconds):
    world.stop_leader()
    world.clock.offset = seconds
    world.start_leader()
    await asyncio.sleep(10)


@pytest.mark.parametrize("ahead", STEPS)
@story(1)
async def test_a_run_once_service_runs_once_per_version_after_the_clock_is_set_back(world, ahead):
    await lead_with_clock_ahead(world, ahead)
    spec = world.spec("migrate")
    spec.task.restart.condition = RestartPolicy.CONDITION_NONE
    world.duration_of = lambda task: 1.0
    service_id = await world.deploy(spec)
    await asyncio.sleep(30)

    world.clock.offset = 0
    await world.update(service_id, set_version(2))
    await asyncio.sleep(120)
    assert [list(run.task.spec.container.env) for run in world.runs(service_id)] == [[], ["V=2"]]


@pytest.mark.parametrize("ahead", STEPS)
@story(2)
async def test_an_update_completes_after_the_leaders_clock_is_set_back(world, ahead):
    await lead_with_clock_ahead(world, ahead)
    service_id = await world.deploy(world.spec("web", 2))
    await asyncio.sleep(30)

    world.clock.offset = 0
    await world.update(service_id, set_version(2))
    await world.until(
        lambda: world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_COMPLETED, within=60
    )
    assert [list(run.task.spec.container.env) for run in world.programs(service_id)] == [["V=2"]] * 2
