"""Helpers for tests of a service with a volume: deploy, move and promote."""

import asyncio
from contextlib import asynccontextmanager

from flota.manager.volumes.handover.groups import group_of
from flota.manager.volumes.moves import writes
from flota.specs.syntax.mounts import parse_mount
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.scenes import in_scene
from tests.simulation.volumes.world import World


def with_volume(mount, nodes=3):
    """Pass the test a simulated swarm, and the ID of a service that has run for a while with this mount."""

    @asynccontextmanager
    async def scene():
        async with World(1).alive(nodes) as world:
            await set_swarm(world)
            service_id = await deploy(world, "db", [f"source=data,{mount}"])
            await asyncio.sleep(8)
            yield world, service_id
            await asyncio.sleep(0.5)

    return in_scene(scene, provided=2)


def home(world):
    [only] = world.store.volume_homes
    return only


async def promote(world, **request):
    return await world.on_the_leader(world.service.PromoteVolume(PromoteVolumeRequest(name="data", **request), None))


async def deploy(world, name, mounts):
    spec = world.spec(name)
    spec.ClearField("endpoint")
    spec.task.restart.delay.seconds = 1
    spec.task.container.mounts.extend(parse_mount(f"target=/{number},{text}") for number, text in enumerate(mounts))
    return await world.create(spec)


async def begin_move(world, name, node_id):
    """Begin a move. Returns the error if the move is refused."""

    async def begin():
        for home in world.store.volume_homes.by("name", name):
            group = group_of(home, world.store)
            move = await world.moves.plan(group, world.store.nodes.get(node_id))
            await world.store.update(lambda tx, g=group, m=move: writes.begin(tx, g, m, world.clock.now()))

    return await world.on_the_leader(begin())


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - disks have no events
            await asyncio.sleep(0.01)
