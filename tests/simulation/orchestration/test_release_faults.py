"""An update with a release command and a canary always finishes, despite node faults."""

import asyncio
from random import Random

import pytest

from flota.v1.types_pb2 import NodeAvailability
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.rollouts import COMPLETED, ROLLED_BACK, running
from tests.simulation.orchestration.stories import away, story


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 20))])
@story(4)
async def test_a_gated_update_finishes_despite_node_faults(world: FaultySwarm, seed) -> None:
    random = Random(seed)
    flags = {"update_failure_action": "rollback", "update_monitor": "2s", "canary_too_few": "rollback"}
    web = await running(world, 2, canary="50%:15s", release_command="true", **flags)
    for number in range(6):
        web.rate = random.choice((0.0, 100.0, 100.0))
        await web.update(env_add=[f"N={number}"])
        await asyncio.sleep(random.uniform(0, 55))
        await away(random.choice((2, 8, 22)), random.choice(world.programs(web.id)).machine)
        if random.random() < 0.3:
            web.change_leader()
        await asyncio.sleep(90)
        assert web.service.update_status.state in (COMPLETED, ROLLED_BACK), f"{web.service}\n{world.snapshot()}"
        assert (web.replicas().total(), web.canaries()) == (2, [])


@story(2)
async def test_a_canary_starts_on_a_flapping_node_if_no_other_takes_it(world: FaultySwarm) -> None:
    steady, flapping = world.machines
    for _ in range(2):
        await away(6, flapping)
    web = await running(world, 2, canary="50%:15s")
    await world.set_availability(steady.id, NodeAvailability.NODE_AVAILABILITY_PAUSE)
    await web.update(env_add=["N=1"])
    await asyncio.sleep(10)
    assert [one.machine for one in web.canaries()] == [flapping]
