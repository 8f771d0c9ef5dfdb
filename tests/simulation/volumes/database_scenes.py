"""A swarm with one database, for tests of its states."""

import asyncio
from contextlib import asynccontextmanager

from tests.simulation.scenes import in_scene
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.restores import SnapshotWorld
from tests.unit.manager.problems.support import found

MANUAL = "copies=2,every=4s,lease=8s"
AUTOMATIC = f"{MANUAL},on-loss=copy"


def with_database(mount, plan="", nodes=2):
    """Pass the test a swarm, the home of the service `db`, and the other machines."""

    @asynccontextmanager
    async def scene():
        async with SnapshotWorld(1).alive(nodes) as world:
            await world.deploy_database("db", mount, plan)
            await asyncio.sleep(12)
            yield world, *sorted(world.machines, key=lambda machine: machine is not world.home_of("db"))

    return in_scene(scene, provided=1 + nodes)


def rows(machine, name="db"):
    return set(rows_in(machine.volumes.mountpoint(name)))


async def texts(world, *codes):
    return [problem.text for problem in await found(world.store, world.clock.now(), *codes)]


async def must(world, command):
    answer = await world.run_command(command)
    assert not isinstance(answer, Exception), answer
