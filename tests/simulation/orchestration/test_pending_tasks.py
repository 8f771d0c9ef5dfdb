"""A task is pending only while it has to be, whatever the order of the events that led there.

The leader's loops act on events, and a new leader reads the whole store. So in a swarm at rest, a new leader must not
place a pending task or give it another reason.
"""

import asyncio
from random import Random

import pytest

from flota.manager.volumes.tracking.bind_tracker import BindTracker
from flota.specs.task_states import is_wanted
from flota.v1.types_pb2 import NodeAvailability, TaskState
from tests.examples import EXPLORED, slow, soak
from tests.simulation.orchestration.storage_plans import file, swarm
from tests.simulation.scenes import on_virtual_time

VOLUMES = "a: {}, path: {driver_opts: {type: none, o: bind, device: /srv/db}}"
MOUNTS = ("", "a:/a", "a:/a:ro", "path:/data", "path:/data", "/srv/db:/data", "/srv/db:/data:ro", "a:/a, /srv/db:/data")
ORDERS = ("stop-first", "start-first")
LIMITS = ("", "placement: {max_replicas_per_node: 1}", "resources: {reservations: {cpus: '40'}}")


def spec_of(world, name, mounts, deploy):
    (spec,) = world.servers.stack_of(file(VOLUMES, **{name: f"volumes: [{mounts}], deploy: {{{deploy}}}"})).services
    del spec.task.networks[:]
    return spec


def force(spec):
    spec.task.force_update += 1


def pending(world):
    """What each pending task waits for. The counts of nodes by refusal are left out: they are not kept current."""
    tasks = (task for task in world.store.tasks if is_wanted(task))
    return {
        task.id: (task.status.error.partition("no suitable node")[0], task.room_after)
        for task in tasks
        if task.status.state <= TaskState.TASK_STATE_PENDING
    }


async def change_something(world, rng, settings, service_ids):
    name, node_id = rng.choice("ab"), rng.choice(sorted(world.agents))
    spec = spec_of(world, name, rng.choice(MOUNTS), f"replicas: {rng.choice((1, 1, 2))}, {settings[name]}")
    match rng.choice(("force", "force", "force", "update", "remove", "availability", "availability", "power")):
        case _ if name not in service_ids:
            service_ids[name] = await world.create(spec)
        case "force":
            await world.update(service_ids[name], force)
        case "update":
            await world.update(service_ids[name], lambda stored: stored.CopyFrom(spec))
        case "remove":
            await world.remove(service_ids.pop(name))
        case "availability":
            await world.set_availability(node_id, rng.choice(NodeAvailability.values()))
        case "power":
            await (world.kill if world.agents[node_id].alive else world.revive)(node_id)


@pytest.mark.parametrize("seed", [*range(4), *slow(range(4, 40)), *soak(range(18, EXPLORED))])
@on_virtual_time
async def test_a_new_leader_decides_nothing_new_for_pending_tasks(seed, monkeypatch):
    rng, service_ids = Random(seed), {}
    # The invariants of rules.py hold only for services that keep their order and their limit.
    settings = {name: f"update_config: {{order: {rng.choice(ORDERS)}}}, {rng.choice(LIMITS)}" for name in "ab"}
    # On a busy leader, the store changes between the moments at which two loops react to one event.
    monkeypatch.setattr(BindTracker, "batch_delay", rng.choice((0, 0.3)))
    async with swarm() as world:
        world.ledger.latency = rng.choice((None, (0, 0.02)))
        world.with_path = set(rng.sample(sorted(world.agents), rng.randint(1, 3)))
        for _ in range(3):
            for _ in range(rng.randint(2, 5)):
                await change_something(world, rng, settings, service_ids)
                await asyncio.sleep(rng.uniform(0, rng.choice((0.05, 0.3, 3))))
            await asyncio.sleep(100)
            before = pending(world)
            assert not any("being checked" in reason for reason, _ in before.values()), before
            assert all(world.store.tasks.get(id).status.error for id in before), before
            await world.change_leader()
            await asyncio.sleep(1)
            assert pending(world) == before, f"{before} became {pending(world)}"


@on_virtual_time
async def test_a_replacement_follows_a_task_that_starts_before_the_nodes_are_checked(monkeypatch):
    monkeypatch.setattr(BindTracker, "batch_delay", 1)
    async with swarm() as world:
        world.with_path = set(world.agents)
        service_id = await world.create(spec_of(world, "db", "path:/data", "placement: {max_replicas_per_node: 1}"))
        await world.until(lambda: any(task.node_id for task in world.store.tasks))
        (first,) = world.store.tasks
        await world.update(service_id, force)
        await asyncio.sleep(30)
        assert not pending(world)
        assert [(task.node_id, task.spec.force_update) for task in world.running()] == [(first.node_id, 1)]
