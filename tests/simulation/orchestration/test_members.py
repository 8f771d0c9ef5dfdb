"""Members with volumes: which ones a scale-down removes, how they move, and what `status` says about them."""

import asyncio

import pytest

from flota.v1.problems_pb2 import Problem
from tests.simulation.orchestration.homes import DRAIN, database, machines
from tests.simulation.orchestration.move_scenes import ACTIVE, swarm
from tests.simulation.scenes import in_scene
from tests.unit.manager.problems.support import found

story = in_scene(swarm, provided=2)


async def deploy_members(world, quorum, peers=""):
    ids = []
    for name in ("kv1", "kv2", "kv3"):
        spec = database(world, name, name)
        spec.quorum = quorum
        spec.task.container.env.append(f"PEERS={peers}")
        ids.append(await world.deploy(spec))
    return ids


async def concentrated(world):
    return [
        problem for problem in await found(world.store, world.clock.now()) if problem.code == "service-concentrated"
    ]


@pytest.mark.parametrize(("source", "keeps_lowest"), [("data-{{.Task.Slot}}", True), ("cache", False)])
@story
async def test_a_scale_down_removes_the_highest_slots_only_if_each_has_a_volume(world, disks, source, keeps_lowest):
    await world.set_availability(world.machines[2].id, DRAIN)
    db = await world.deploy(database(world, "db", source, replicas=3))
    await world.set_availability(world.machines[2].id, ACTIVE)
    await world.update(db, lambda spec: setattr(spec.replicated, "replicas", 5))
    await world.until(lambda: len(world.up(db)) == 5)
    await world.update(db, lambda spec: setattr(spec.replicated, "replicas", 3))
    await world.until(lambda: len(world.up(db)) == 3)
    assert ({task.slot for task in world.up(db)} == {1, 2, 3}) == keeps_lowest


@pytest.mark.parametrize(("quorum", "fewest"), [("kv", 2), ("", 1)])
@story
async def test_drains_move_the_volume_of_one_member_at_a_time(world, disks, quorum, fewest):
    ids = await deploy_members(world, quorum)
    for machine in world.machines[:2]:
        await world.set_availability(machine.id, DRAIN)
    running = []

    def have_arrived():
        nodes = [task.node_id for id in ids for task in world.up(id)]
        running.append(len(nodes))
        return nodes == [world.machines[2].id] * 3

    await world.until(have_arrived)
    assert min(running) == fewest


@pytest.mark.parametrize(
    ("quorum", "peers", "severities"),
    [("kv", "", [Problem.SEVERITY_WARNING]), ("", "kv1,kv2,kv3", [Problem.SEVERITY_ADVICE]), ("", "", [])],
)
@story
async def test_a_majority_on_one_node_is_listed_with_the_move_that_ends_it(world, disks, quorum, peers, severities):
    ids = await deploy_members(world, quorum, peers)
    assert not await concentrated(world)
    [home] = machines(world, ids[0])
    await world.set_availability(home.id, DRAIN)
    await asyncio.sleep(30)
    assert [problem.severity for problem in await concentrated(world)] == severities
    await world.set_availability(home.id, ACTIVE)
    command = f"flota volume move kv1 {world.store.nodes.get(home.id).description.hostname}"
    assert [problem.fix for problem in await concentrated(world)] == [command] * len(severities)
    await disks.move("kv1", home)
    await asyncio.sleep(30)
    assert not await concentrated(world)
