"""Removing a node orphans its tasks and frees their resources."""

import pytest

from flota.manager.orchestrator.supervision.lost_nodes.orphans import ORPHAN_AFTER
from flota.manager.store import Transaction
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.web import web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run

ORPHANED = TaskState.TASK_STATE_ORPHANED


async def small_network(world: World) -> str:
    """Create a /28 network. Services and gateways use some of its fourteen addresses."""
    network = Network(id="small")
    network.spec.annotations.name = "small"
    network.spec.ipam.add(subnet="10.78.0.0/28")
    await world.store.update(lambda tx: tx.create(network))
    return network.id


def holding(world: World, network: str) -> list[Task]:
    """Tasks that have an address on a network."""
    return [task for task in world.store.tasks.by("network", network) if not is_terminal(task)]


async def remove_node(world: World, node_id: str) -> None:
    """`node rm` of a node that is down."""

    def gone(tx: Transaction) -> None:
        node = tx.nodes.get(node_id)
        assert node is not None
        tx.remove(node)

    await world.store.update(gone)


def test_a_repeatedly_rejoining_worker_leaks_no_addresses() -> None:
    async def story() -> None:
        async with World(60).alive(0) as world:
            web_id = await world.create(web(4, network=await small_network(world)))
            for _ in range(6):
                node_id = await world.add_node()
                await world.until(lambda: len(world.up(web_id)) == 4, 60)
                assert len(holding(world, "small")) == 4
                await world.kill(node_id)
                await remove_node(world, node_id)
                await world.until(lambda gone=node_id: not [t for t in holding(world, "small") if t.node_id == gone], 1)

    run(story())


def test_tasks_of_a_removed_node_are_replaced_without_delay() -> None:
    async def story() -> None:
        async with World(61).alive(2) as world:
            web_id = await world.create(web(4))
            await world.until(lambda: len(world.up(web_id)) == 4)
            [first, _] = world.agents
            began = world.clock.now()
            world.agents[first].running.clear()
            world.agents[first].alive = False
            await remove_node(world, first)
            await world.until(lambda: len([t for t in world.up(web_id) if t.node_id != first]) == 4)
            assert world.clock.now() - began < 3
            lost = [t for t in world.tasks(web_id) if t.node_id == first]
            assert {t.status.state for t in lost} == {ORPHANED}

    run(story())


def test_a_new_leader_orphans_tasks_left_on_a_removed_node() -> None:
    async def story() -> None:
        async with World(62).alive(2) as world:
            web_id = await world.create(web(4))
            await world.until(lambda: len(world.up(web_id)) == 4)
            [first, _] = world.agents
            world.stop_leader()
            world.agents[first].running.clear()
            world.agents[first].alive = False
            await remove_node(world, first)
            with pytest.raises(AssertionError, match="not within"):
                await world.until(lambda: any(t.status.state == ORPHANED for t in world.tasks(web_id)), 60)
            world.start_leader()
            await world.until(
                lambda: all(t.status.state == ORPHANED for t in world.tasks(web_id) if t.node_id == first)
            )

    run(story())


def test_tasks_are_orphaned_after_their_node_is_down_for_a_day_unless_it_returns() -> None:
    async def story() -> None:
        async with World(63).alive(3) as world:
            web_id = await world.create(web(3))
            await world.until(lambda: len(world.up(web_id)) == 3)
            [away, back, _] = world.agents
            for node_id in (away, back):
                await world.kill(node_id)
                await world.change_node(node_id, lambda node: node.status.since.FromSeconds(int(world.clock.now())))
            await world.until(lambda: len([t for t in world.up(web_id) if t.node_id not in (away, back)]) == 3)
            await world.revive(back)
            began = world.clock.now()
            await world.until(
                lambda: any(t.node_id == away and t.status.state == ORPHANED for t in world.tasks(web_id)),
                ORPHAN_AFTER + 10,
            )
            assert world.clock.now() - began >= ORPHAN_AFTER - 10
            assert not [t for t in world.tasks(web_id) if t.node_id == back and t.status.state == ORPHANED]

    run(story())
