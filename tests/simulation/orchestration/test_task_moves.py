"""Drains, evictions and rebalancing respect the service's update order and pace."""

import asyncio

import pytest

from flota.v1.types_pb2 import NodeAvailability, RebalancePolicy
from tests.simulation.orchestration.web import RUNNING, Fewest, web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run

DRAIN = NodeAvailability.NODE_AVAILABILITY_DRAIN
SSD = {"disk": "ssd"}


async def send_away(world, how, node_id):
    if how == "drain":
        await world.set_availability(node_id, DRAIN)
    elif how == "eviction":
        await world.change_node(node_id, lambda node: node.spec.annotations.labels.clear())


def on_ssd(replicas, start_first=False):
    spec = web(replicas, start_first=start_first)
    spec.task.placement.constraints.append("node.labels.disk==ssd")
    return spec


@pytest.mark.parametrize("how", ["drain", "eviction", "rebalance"])
@pytest.mark.parametrize("start_first", [False, True])
def test_a_move_respects_order_parallelism_and_delay_across_a_failover(how, start_first):
    async def story():
        async with World(220).alive(0) as world:
            first = await world.add_node(SSD)
            spec = on_ssd(8, start_first)
            spec.update.parallelism = 2
            spec.update.delay.seconds = 20
            if how == "rebalance":
                spec.rebalance = RebalancePolicy.REBALANCE_POLICY_ALWAYS
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 8)
            fewest, most = Fewest(world, web_id), 8
            second = await world.add_node(SSD)
            await send_away(world, how, first)

            def moved(count):
                nonlocal most
                most = max(most, sum(task.status.state == RUNNING for task in world.tasks(web_id)))
                return sum(task.node_id == second for task in world.up(web_id)) >= count

            await world.until(fewest(lambda: moved(1)))
            began = world.clock.now()
            await world.until(fewest(lambda: moved(2)))
            world.stop_leader()
            world.start_leader()
            await world.until(fewest(lambda: moved(3)))
            assert world.clock.now() - began >= 20
            await world.until(fewest(lambda: moved(4 if how == "rebalance" else 8)))
            assert (fewest.fewest, most) == ((8, 10) if start_first else (6, 8))

    run(story())


@pytest.mark.parametrize("how", ["drain", "eviction"])
def test_tasks_keep_running_while_other_nodes_are_full_and_then_move_one_by_one(how):
    async def story():
        async with World(221).alive(0) as world:
            first = await world.add_node(SSD, cpus=6)
            spec = on_ssd(3)
            spec.task.resources.reservations.nano_cpus = 2 * 10**9
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 3)
            await world.add_node(SSD, cpus=1)
            await send_away(world, how, first)
            await asyncio.sleep(120)
            assert [task.node_id for task in world.up(web_id)] == [first] * 3
            fewest = Fewest(world, web_id)
            third = await world.add_node(SSD, cpus=6)
            await world.until(fewest(lambda: [task.node_id for task in world.up(web_id)] == [third] * 3))
            assert fewest.fewest == 2

    run(story())


@pytest.mark.parametrize("how", ["drain", "eviction"])
def test_a_stop_first_task_that_no_other_node_may_run_is_stopped(how):
    async def story():
        async with World(222).alive(1) as world:
            only = await world.add_node(SSD)
            web_id = await world.create(on_ssd(2))
            await world.until(lambda: len(world.up(web_id)) == 2)
            await send_away(world, how, only)
            await world.until(lambda: not world.agents[only].running, 10)

    run(story())


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_drain_empties_a_node_of_a_service_with_one_task_per_node(nodes):
    async def story():
        async with World(225).alive(nodes) as world:
            spec = web(2)
            spec.task.placement.max_replicas = 1
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 2)
            drained = world.up(web_id)[0].node_id
            await world.set_availability(drained, DRAIN)
            await world.until(lambda: not world.agents[drained].running and len(world.up(web_id)) == nodes - 1, 10)

    run(story())


def test_a_drain_pauses_while_the_replacement_task_does_not_start():
    async def story():
        async with World(223).alive(1) as world:
            [first] = world.agents
            web_id = await world.create(web(3))
            await world.until(lambda: len(world.up(web_id)) == 3)
            await world.add_node()
            world.faults.refuses = 1.0
            await world.set_availability(first, DRAIN)
            await asyncio.sleep(200)
            assert len(world.up(web_id)) == 3, "no task is stopped for one that cannot be prepared"
            world.faults.refuses = 0.0
            await world.until(lambda: len(world.up(web_id)) == 3 and not world.agents[first].running)

    run(story())


def test_a_drain_during_a_stuck_update_moves_tasks_in_their_own_version():
    async def story():
        async with World(224).alive(2) as world:
            web_id = await world.create(web(4))
            await world.until(lambda: len(world.up(web_id)) == 4)
            await world.update(web_id, lambda spec: spec.task.placement.constraints.append("node.labels.zone==eats"))
            await asyncio.sleep(5)
            fewest = Fewest(world, web_id)
            drained = next(task.node_id for task in world.up(web_id) if task.slot == 1)
            await world.set_availability(drained, DRAIN)
            await world.until(fewest(lambda: len(world.up(web_id)) == 4 and not world.agents[drained].running), 700)
            assert fewest.fewest == 3

    run(story())
