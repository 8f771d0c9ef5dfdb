"""A service's first moved task must stay ready for the monitor time before its other tasks move."""

import asyncio

import pytest

from flota.specs.rollout.drains import drain_of
from flota.v1.types_pb2 import NodeAvailability, RebalancePolicy, RestartPolicy, TaskState
from tests.simulation.orchestration.quick_world import QuickWorld
from tests.simulation.orchestration.verdicts import running
from tests.simulation.orchestration.web import spread, web
from tests.unit.worker.node import virtual

DRAIN, ACTIVE = NodeAvailability.NODE_AVAILABILITY_DRAIN, NodeAvailability.NODE_AVAILABILITY_ACTIVE
MONITOR = 5


class MovingWorld(QuickWorld):
    """While `is_broken`, replacement tasks fail."""

    is_broken = False

    def exits(self, task):
        return self.is_broken and task.replaces

    async def fill_one_node(self, spec):
        """Run the service on the only node, and add a second one. Returns the ids of the service and its node."""
        id = await running(self, spec, spec.replicated.replicas)
        [node_id] = self.agents
        await self.add_node()
        return id, node_id

    def drain(self, node_id):
        return drain_of(self.store.nodes.get(node_id), list(self.store.tasks))

    async def time_to_empty(self, node_id):
        began = self.clock.now()
        await self.until(lambda: not self.drain(node_id).left)
        return self.clock.now() - began


@pytest.mark.slow
@pytest.mark.parametrize("parallelism", [1, 3])
@virtual
async def test_a_drain_whose_replacement_tasks_crash_loses_one_batch_says_why_and_ends_when_they_run(parallelism):
    spec = web(10)
    spec.update.parallelism = parallelism
    async with MovingWorld().alive(1) as world:
        id, node_id = await world.fill_one_node(spec)
        world.is_broken = True
        await world.set_availability(node_id, DRAIN)
        await asyncio.sleep(100)
        world.stop_leader()
        world.start_leader()
        await asyncio.sleep(500)
        await world.until(lambda: world.drain(node_id).crash_loops, within=5)
        drain = world.drain(node_id)
        assert len(drain.left) == 10 - parallelism
        assert all("has moved, to keep running" in why for _, why in drain.left)
        world.is_broken = False
        await world.until(lambda: spread(world, id) == [0, 10])


@pytest.mark.parametrize("end", [TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_COMPLETE])
@virtual
async def test_a_monitor_time_of_0_releases_a_drain_that_waits(end):
    spec = web(4)
    spec.task.restart.condition = RestartPolicy.CONDITION_ON_FAILURE
    async with MovingWorld().alive(1) as world:
        id, node_id = await world.fill_one_node(spec)
        world.is_broken, world.end_of = True, lambda _: end
        await world.set_availability(node_id, DRAIN)
        await asyncio.sleep(60)
        await world.until(lambda: len(world.drain(node_id).crash_loops) == 3, within=5)
        await world.update(id, lambda spec: spec.update.monitor.SetInParent())
        assert await world.time_to_empty(node_id) < MONITOR


@pytest.mark.parametrize(("replicas", "monitor", "waits"), [(10, MONITOR, 1), (1, MONITOR, 0), (10, 0, 0)])
@virtual
async def test_each_drain_waits_for_the_monitor_time_at_most_once(replicas, monitor, waits):
    spec = web(replicas)
    spec.update.monitor.FromSeconds(monitor)
    async with MovingWorld().alive(1) as world:
        await world.fill_one_node(spec)
        for node_id in list(world.agents):
            await world.set_availability(node_id, DRAIN)
            assert await world.time_to_empty(node_id) // MONITOR == waits
            await world.set_availability(node_id, ACTIVE)
            await asyncio.sleep(100 if waits else 1)


@pytest.mark.parametrize("how", ["shuts down", "is gone"])
@virtual
async def test_a_drain_stops_waiting_when_its_node_dies_or_shuts_down(how):
    async with MovingWorld().alive(1) as world:
        id, node_id = await world.fill_one_node(web(4))
        world.is_broken = True
        await world.set_availability(node_id, DRAIN)
        await asyncio.sleep(30)
        if how == "is gone":
            await world.kill(node_id)
        else:
            await world.change_node(node_id, lambda node: setattr(node.description, "shutting_down", True))
        await world.until(lambda: len({task.slot for task in world.tasks(id) if task.replaces}) == 4, within=2)


@virtual
async def test_a_rebalance_whose_replacement_task_crashes_moves_no_other():
    spec = web(10)
    spec.rebalance = RebalancePolicy.REBALANCE_POLICY_ALWAYS
    async with MovingWorld().alive(1) as world:
        await asyncio.sleep(10)
        id, _ = await world.fill_one_node(spec)
        world.is_broken = True
        await asyncio.sleep(600)
        assert len({task.slot for task in world.tasks(id) if task.replaces}) == 1
        world.is_broken = False
        await world.until(lambda: spread(world, id) == [5, 5], within=900)
