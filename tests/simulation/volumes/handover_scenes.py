"""A service with two copied volumes, for tests of failovers."""

import asyncio
from contextlib import asynccontextmanager

from tests.simulation.orchestration.homes import machines, set_swarm
from tests.simulation.scenes import in_scene
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.stories import deploy
from tests.simulation.volumes.world import World


def with_two_volumes(mount="copies=2,on-loss=copy", nodes=2):
    """Pass the test a swarm, the home of a service with the volumes `data` and `wal`, and the node with their copy."""

    @asynccontextmanager
    async def scene():
        async with World(1).alive(nodes) as world:
            await set_swarm(world)
            await deploy(world, "db", [f"source={name},{mount}" for name in ("data", "wal")])
            await asyncio.sleep(15)
            yield world, world.machine(stored(world).node_id), world.machine(stored(world).copies[0].node_id)
            await asyncio.sleep(0.5)
            world.promises.check_nothing_is_destroyed()

    return in_scene(scene, provided=3)


def stored(world):
    [home] = world.store.volume_homes.by("name", "data")
    return home


def writers(world):
    return machines(world, world.store.services.by_name("db").id)


def lost_rows(world, machine, name="data"):
    return len(world.promises._written.keys() - set(rows_in(machine.volumes.mountpoint(name))))
