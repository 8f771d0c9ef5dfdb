"""Where tasks run after all machines have lost power, and have booted one after another."""

import asyncio
from collections import Counter

import pytest

from flota.manager.scheduler import booting_nodes
from tests.simulation.orchestration.stories import seconds_to_replacement_task, story


async def cut_power(world):
    for machine in world.machines:
        await report_boot(machine)
    await asyncio.sleep(15)
    for machine in world.machines:
        await machine.lose_power()


async def report_boot(machine):
    machine.boot_id += "+"
    await machine.stop(in_order=False)
    machine.boot()


async def boot_in_turn(machines, gap):
    for machine in machines:
        await report_boot(machine)
        await asyncio.sleep(gap)


@pytest.mark.parametrize("leader_survives", [False, True])
@story(10)
async def test_nodes_that_boot_in_turn_get_their_share(world, leader_survives):
    service_id = await world.deploy(world.spec("web", 20))
    await cut_power(world)
    if not leader_survives:
        world.stop_leader()
    await asyncio.sleep(200)
    if not leader_survives:
        world.start_leader()
    await boot_in_turn(world.machines, 9)
    assert Counter(program.machine for program in world.programs(service_id)) == dict.fromkeys(world.machines, 2)


@story(4)
async def test_only_spare_replicas_wait_and_only_while_nodes_boot(world):
    service_id = await world.deploy(world.spec("web", 3))
    [unused] = set(world.machines) - {program.machine for program in world.programs(service_id)}
    await cut_power(world)
    await asyncio.sleep(120)
    await boot_in_turn([unused], 2)
    assert len(world.programs(service_id)) == 1
    assert sum("while other nodes boot" in task.status.error for task in world.tasks(service_id)) == 2
    await asyncio.sleep(10)
    assert len(world.programs(service_id)) == 3


@story(3)
async def test_a_machine_that_keeps_booting_delays_no_task_for_ever(world, monkeypatch):
    monkeypatch.setattr(booting_nodes, "MAX_WAIT", 20.0)
    service_id = await world.deploy(world.spec("web", 3))
    await cut_power(world)
    await asyncio.sleep(120)
    await boot_in_turn([world.machines[0]] * 3, 5)
    assert len(world.programs(service_id)) == 1
    await boot_in_turn([world.machines[0]] * 2, 5)
    assert len(world.programs(service_id)) == 3


@story(5)
async def test_a_new_leader_does_not_extend_the_wait(world, monkeypatch):
    monkeypatch.setattr(booting_nodes, "MAX_WAIT", 20.0)
    service_id = await world.deploy(world.spec("web", 5))
    await cut_power(world)
    await asyncio.sleep(200)
    await boot_in_turn(world.machines[3:1:-1], 9)
    await boot_in_turn([world.machines[1]], 1)
    world.stop_leader()
    world.start_leader()
    await asyncio.sleep(6)
    assert len(world.programs(service_id)) == 5


@story(4)
async def test_a_boot_does_not_delay_the_failover_of_a_node_that_failed_alone(world):
    service_id = await world.deploy(world.spec("web", 4))
    await boot_in_turn([world.machines[0]] * 2, 2)
    await world.machines[1].lose_power()
    assert await seconds_to_replacement_task(world, service_id) < 5
