"""Node capacity: resources kept for replacements, the system reserve, reserved nodes and the default per-node limit."""

import asyncio

import pytest

from flota.manager.eligibility import filters
from flota.manager.scheduler import placement
from flota.v1.types_pb2 import NodeAvailability, PortConfig, TaskState
from tests.simulation.orchestration.web import spread, web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run

GIB = 1 << 30


def reserving(name, replicas, what="memory"):
    """Return a spec whose tasks each reserve one CPU, 1 GiB, one GPU or a host port."""
    spec = web(replicas, name)
    reserved = spec.task.resources.reservations
    if what == "memory":
        reserved.memory_bytes = GIB
    elif what == "cpu":
        reserved.nano_cpus = 10**9
    elif what == "gpu":
        reserved.generic.add(kind="gpu", count=1)
    else:
        spec.endpoint.ports.add(target_port=80, published_port=80, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    return spec


async def started(world, spec, count):
    service_id = await world.create(spec)
    await world.until(lambda: len(world.up(service_id)) == count)
    return service_id


async def crash(world, service_id):
    task = world.up(service_id)[0]
    world.agents[task.node_id].running.discard(task.id)
    await world.agents[task.node_id].report(task.id, TaskState.TASK_STATE_FAILED, "crashed")


async def update(world, service_id):
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))


async def crash_without_a_leader(world, service_id):
    world.stop_leader()
    await crash(world, service_id)
    world.start_leader()


def ids(world, service_id):
    return {task.id for task in world.up(service_id)}


def reasons(world, service_id):
    return {task.status.error for task in world.tasks(service_id) if task.status.state == TaskState.TASK_STATE_PENDING}


async def reserve_for_system(world, size):
    for node_id in world.agents:
        await world.change_node(node_id, lambda node: setattr(node.description, "system_reserve_bytes", size))


async def reserve_node(world, node_id, name):
    await world.change_node(node_id, lambda node: setattr(node.spec, "reserved_for", name))


@pytest.mark.parametrize("event", [crash, update, crash_without_a_leader])
@pytest.mark.parametrize("what", ["memory", "cpu", "gpu", "port", "global", "volume"])
def test_a_pending_task_does_not_take_the_resources_of_a_task_being_replaced(what, event):
    async def story():
        async with World(1).alive(1, cpus=2, memory=2 * GIB) as world:
            kind = "memory" if what in ("global", "volume") else what
            spec = reserving("bank", 1, kind)
            if what == "global":
                getattr(spec, "global").SetInParent()
            if what == "volume":
                spec.task.container.mounts.add(type="TYPE_VOLUME", source="data", target="/data")
            bank = await started(world, spec, 1)
            shop = await started(world, reserving("shop", 5, kind), 0 if what == "port" else 1)
            await world.until(lambda: reasons(world, shop))
            old, neighbours = ids(world, bank), ids(world, shop)
            await event(world, bank)
            await world.until(lambda: ids(world, bank) - old, 60)
            assert ids(world, shop) == neighbours

    run(story())


@pytest.mark.parametrize("why", ["no restart", "smaller", "other node"])
def test_resources_that_no_replacement_task_needs_are_freed(why):
    async def story():
        async with World(2).alive(1, memory=2 * GIB) as world:
            spec = reserving("bank", 1)
            spec.task.resources.reservations.memory_bytes = 2 * GIB
            if why == "no restart":
                spec.task.restart.condition = spec.task.restart.CONDITION_NONE
            spec.task.placement.constraints.append("node.labels.closed!=yes")
            bank = await started(world, spec, 1)
            shop = await started(world, reserving("shop", 5), 0)
            if why == "no restart":
                await crash(world, bank)
            elif why == "smaller":
                await world.update(bank, lambda spec: setattr(spec.task.resources.reservations, "memory_bytes", GIB))
            else:
                [node_id] = world.agents
                await world.change_node(node_id, lambda node: node.spec.annotations.labels.update(closed="yes"))
            await world.until(lambda: len(world.up(shop)) == (1 if why == "smaller" else 2), 60)

    run(story())


@pytest.mark.parametrize("event", [crash, update])
def test_the_system_reserve_blocks_new_tasks_but_not_existing_ones(event):
    async def story():
        async with World(3).alive(1, memory=2 * GIB) as world:
            bank, shop = [await started(world, reserving(name, 1), 1) for name in ("bank", "shop")]
            old = ids(world, bank)
            await reserve_for_system(world, GIB // 4)
            await asyncio.sleep(60)
            assert ids(world, bank) == old
            await event(world, bank)
            await world.until(lambda: ids(world, bank) - old, 60)
            assert len(world.up(shop)) == 1
            await world.remove(shop)
            late = await world.create(reserving("late", 1))
            await asyncio.sleep(60)
            assert reasons(world, late) == {"no suitable node (insufficient resources on 1 node)"}

    run(story())


def test_a_reserved_node_runs_only_services_that_name_it_and_global_ones():
    async def story():
        async with World(4).alive(2) as world:
            reserved, other = world.agents
            agent = web(name="agent")
            getattr(agent, "global").SetInParent()
            agent_id, web_id = await started(world, agent, 2), await started(world, web(4), 4)
            agents = ids(world, agent_id)
            await reserve_node(world, reserved, "db")
            await world.until(lambda: [task.node_id for task in world.up(web_id)] == [other] * 4)
            db = web(2, "db")
            db.task.placement.constraints.append("node.reserved-for==db")
            db_id = await started(world, db, 2)
            assert {task.node_id for task in world.up(db_id)} == {reserved}
            assert ids(world, agent_id) == agents
            agent.annotations.name = "later"
            await started(world, agent, 2)

            await world.update(db_id, lambda spec: spec.task.placement.ClearField("constraints"))
            await world.until(lambda: [task.node_id for task in world.up(db_id)] == [other] * 2)
            await reserve_node(world, other, "cache")
            await world.until(
                lambda: "no suitable node (2 nodes are reserved for other services)" in reasons(world, web_id)
            )
            await reserve_node(world, reserved, "")
            await world.until(lambda: [task.node_id for task in world.up(web_id)] == [reserved] * 4)

    run(story())


def test_a_paused_node_is_reserved_for_a_service_without_replacing_its_task():
    async def story():
        async with World(6).alive(1) as world:
            [node_id], db = world.agents, await started(world, web(1, "db"), 1)
            before = ids(world, db)
            await world.set_availability(node_id, NodeAvailability.NODE_AVAILABILITY_PAUSE)
            await reserve_node(world, node_id, "db")
            await asyncio.sleep(60)
            await world.update(db, lambda spec: spec.task.placement.constraints.append("node.reserved-for==db"))
            await world.set_availability(node_id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)
            await asyncio.sleep(60)
            assert ids(world, db) == before

    run(story())


def test_tasks_above_the_default_maximum_stay_and_are_updated_and_crashes_add_none(monkeypatch):
    async def story():
        async with World(5).alive(1) as world:
            web_id = await started(world, web(5), 5)
            for module in (filters, placement):
                monkeypatch.setattr(module, "DEFAULT_REPLICAS_PER_NODE", 3)
            await update(world, web_id)
            await world.until(lambda: [task.spec.container.image for task in world.up(web_id)] == ["app:2"] * 5)
            many = await started(world, web(10, "many"), 3)
            for _ in range(3):
                await crash(world, many)
                await asyncio.sleep(60)
            assert (spread(world, web_id), spread(world, many)) == ([5], [3])

    run(story())
