"""Restarts: counting attempts, crash loops, the history limit, and scaling down."""

import asyncio

import pytest

from flota.v1.objects_pb2 import Cluster
from flota.v1.types_pb2 import NodeAvailability, RestartPolicy, TaskState
from tests.simulation.orchestration.web import web
from tests.simulation.orchestration.world import Faults, World
from tests.simulation.virtual_time import run


def count_starts(world, lifetime):
    """Make tasks run for `lifetime` seconds. Returns a dict that records each task's start time."""
    starts = {}

    def crashing(task):
        return max(0.0, starts.setdefault(task.id, world.clock.now()) + lifetime - world.clock.now())

    world.crashing = crashing
    return starts


async def keep_history(world, limit):
    def change(tx):
        cluster = Cluster()
        cluster.CopyFrom(world.store.cluster)
        cluster.spec.orchestration.task_history_retention_limit = limit
        tx.update(cluster)

    await world.store.update(change)


def test_drains_and_lost_nodes_neither_use_up_nor_reset_restart_attempts():
    async def story():
        async with World(230).alive(2) as world:
            spec = web(1)
            spec.task.restart.max_attempts = 2
            web_id = await world.create(spec)

            async def replaced_after(event):
                await world.until(lambda: world.up(web_id))
                [task] = world.up(web_id)
                await event(task)
                await world.until(lambda: any(other.id != task.id for other in world.up(web_id)), 60)
                if not world.agents[task.node_id].alive:
                    await world.revive(task.node_id)
                await world.set_availability(task.node_id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)

            async def crash(task):
                world.agents[task.node_id].running.discard(task.id)
                await world.agents[task.node_id].report(task.id, TaskState.TASK_STATE_FAILED, "killed")

            for _ in range(2):
                await replaced_after(crash)
                for _ in range(2):
                    await replaced_after(
                        lambda t: world.set_availability(t.node_id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
                    )
                    await replaced_after(lambda task: world.kill(task.node_id))
            with pytest.raises(AssertionError, match="not within"):
                await replaced_after(crash)

    run(story())


def test_crash_loop_backoff_reaches_a_minute_and_resets_after_a_long_run():
    async def story():
        async with World(231, Faults(step=(0.01, 0.02))).alive(1) as world:
            starts = count_starts(world, 0.01)
            spec = web(1)
            spec.task.restart.delay.SetInParent()
            web_id = await world.create(spec)
            await asyncio.sleep(300)
            *_, before, last = starts.values()
            assert len(starts) < 16
            assert 60 <= last - before < 61
            assert any(task.restarts.backoff for task in world.tasks(web_id))
            starts = count_starts(world, 11)
            await asyncio.sleep(100)
            *_, before, last = starts.values()
            assert last - before < 12

    run(story())


@pytest.mark.parametrize("limit", [0, 1, 5])
@pytest.mark.parametrize(("kind", "runs"), [("none", 1), ("three attempts", 4), ("job", 2)])
def test_the_task_history_limit_does_not_affect_restarts(limit, kind, runs):
    async def story():
        async with World(232).alive(2) as world:
            await keep_history(world, limit)
            starts = count_starts(world, 1)
            spec = web(1)
            if kind == "none":
                spec.task.restart.condition = RestartPolicy.CONDITION_NONE
            elif kind == "job":
                spec.replicated_job.total_completions = 2
            else:
                spec.task.restart.max_attempts = 3
            await world.create(spec)
            await asyncio.sleep(100)
            world.stop_leader()
            world.start_leader()
            await asyncio.sleep(100)
            assert len(starts) == runs

    run(story())


def test_scaling_down_removes_a_crashing_task_before_a_second_copy_on_a_node():
    async def story():
        async with World(233).alive(0) as world:
            await world.add_node()
            world.crashing = lambda task: 3.0 if task.slot == 3 else None
            web_id = await world.create(web(2))
            await world.until(lambda: len(world.up(web_id)) == 2)
            await world.add_node()
            await world.update(web_id, lambda spec: setattr(spec.replicated, "replicas", 3))
            await world.until(lambda: any(task.restarts.short_runs > 1 for task in world.up(web_id)))
            await world.update(web_id, lambda spec: setattr(spec.replicated, "replicas", 2))
            await asyncio.sleep(30)
            assert {task.slot for task in world.tasks(web_id)} == {1, 2}

    run(story())
