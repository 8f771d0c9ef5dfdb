"""Run a test in a simulated swarm, and make its nodes unreachable."""

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager

from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.machines import Machine
from tests.simulation.scenes import in_scene


def story(nodes: int) -> Callable:
    """Pass the test a simulated swarm with `nodes` machines as its first argument."""

    @asynccontextmanager
    async def scene():
        async with FaultySwarm(1).alive(nodes) as world:
            yield (world,)
            await asyncio.sleep(0.5)

    return in_scene(scene, provided=1)


async def away(seconds: float, *machines: Machine) -> None:
    """Cut the machines off for the given time, and wait until they can have reconnected."""
    for machine in machines:
        machine.cut()
    await asyncio.sleep(seconds)
    for machine in machines:
        machine.set()
    await asyncio.sleep(6)


def another(world: FaultySwarm, machine: Machine) -> Machine:
    return next(one for one in world.machines if one is not machine)


async def seconds_to_replacement_task(world: FaultySwarm, service_id: str, within: float = 200) -> float:
    began, runs = world.clock.now(), len(world.runs(service_id))
    await world.until(lambda: len(world.runs(service_id)) > runs, within)
    return world.runs(service_id)[runs].started - began
