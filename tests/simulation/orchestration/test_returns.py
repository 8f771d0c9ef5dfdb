"""Unreachable nodes combined with drains, updates and failovers. promises.py checks its guarantees throughout."""

import asyncio

import pytest

from flota.manager.control.tasks import shown_with_node
from flota.manager.reports.availability import is_flapping
from flota.v1.types_pb2 import NodeAvailability, RestartPolicy, UpdateConfig, UpdateStatus
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.stories import another, away, seconds_to_replacement_task, story

_ACTIVE, _DRAIN = NodeAvailability.NODE_AVAILABILITY_ACTIVE, NodeAvailability.NODE_AVAILABILITY_DRAIN


@story(3)
async def test_an_original_task_is_not_stopped_for_a_replacement_on_an_unconfirmed_node(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("single"))
    [original] = world.programs(service_id)
    original.machine.cut()
    await asyncio.sleep(25)
    world.stop_leader()
    await world.runs(service_id)[1].machine.lose_power()
    world.start_leader()
    original.machine.set()
    await asyncio.sleep(15)
    assert world.programs(service_id) == [original]
    assert original.task.id in original.machine.balanced


@story(2)
async def test_a_replacement_task_that_was_lost_too_does_not_displace_the_task_with_the_data(
    world: FaultySwarm,
) -> None:
    service_id = await world.deploy(world.spec("db", volume=True))
    [original] = world.programs(service_id)
    original.machine.cut()
    await asyncio.sleep(25)
    other = another(world, original.machine)
    other.cut()
    await asyncio.sleep(25)
    await away(0, original.machine)
    await away(5, other)
    await asyncio.sleep(10)
    assert world.programs(service_id) == [original]


@story(2)
async def test_the_task_with_the_data_is_not_stopped_because_its_worker_reports_late(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("db", volume=True))
    [original] = world.programs(service_id)
    original.machine.report_delay = 8.0
    await away(25, original.machine)
    await asyncio.sleep(15)
    assert world.programs(service_id) == [original]


@story(2)
async def test_a_task_that_a_drain_cannot_move_outlasts_the_outage_of_its_node(world: FaultySwarm) -> None:
    spec = world.spec("web", 2)
    spec.update.order, spec.task.placement.max_replicas = UpdateConfig.ORDER_START_FIRST, 1
    service_id = await world.deploy(spec)
    before, machine = world.programs(service_id), world.machines[0]
    await world.set_availability(machine.id, _DRAIN)
    await asyncio.sleep(10)
    await away(10, machine)
    await asyncio.sleep(10)
    assert world.programs(service_id) == before
    assert sum(task.HasField("resumed_at") for task in world.up(service_id)) == 1
    assert len(world.up(service_id)) == 2
    await world.add_node()
    await asyncio.sleep(30)
    assert len(world.programs(service_id)) == 2
    assert not machine.kernel.programs


@story(2)
async def test_a_lost_task_is_replaced_while_its_start_first_update_is_unschedulable(world: FaultySwarm) -> None:
    spec = world.spec("web", 2)
    spec.update.order = UpdateConfig.ORDER_START_FIRST
    service_id = await world.deploy(spec)
    await world.update(service_id, lambda spec: spec.task.placement.constraints.append("node.labels.no==such"))
    await asyncio.sleep(5)
    waiting = next(task for task in world.tasks(service_id) if task.on_trial)
    [old] = [program for program in world.programs(service_id) if program.task.slot == waiting.slot]
    await old.machine.lose_power()
    assert await seconds_to_replacement_task(world, service_id) < 5


@story(2)
async def test_a_drain_stops_no_task_because_the_only_other_node_is_unreachable(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("single"))
    [program] = world.programs(service_id)
    other = another(world, program.machine)
    other.cut()
    await asyncio.sleep(5)
    await world.set_availability(program.machine.id, _DRAIN)
    await asyncio.sleep(30)
    assert world.programs(service_id) == [program]
    await world.set_availability(other.id, _DRAIN)
    await asyncio.sleep(5)
    assert not world.programs(service_id)


@story(2)
async def test_a_late_stop_request_gets_its_grace_period_before_the_replacement_starts(world: FaultySwarm) -> None:
    spec = world.spec("db")
    spec.lost_after.never = True
    service_id = await world.deploy(spec)
    [program] = world.programs(service_id)
    world.faults.stop = (5.0, 5.0)
    program.machine.cut()
    await world.set_availability(program.machine.id, _DRAIN)
    await away(100, program.machine)
    await asyncio.sleep(5)
    [successor] = world.programs(service_id)
    assert successor.started >= program.ended


@pytest.mark.parametrize("in_order", [False, True])
@story(2)
async def test_only_a_drain_that_begins_during_an_outage_declares_the_node_dead(world: FaultySwarm, in_order) -> None:
    spec = world.spec("db")
    spec.lost_after.never = True
    service_id = await world.deploy(spec)
    [program] = world.programs(service_id)
    machine = program.machine
    world.faults.stop = (9.0, 9.0)
    await world.set_availability(machine.id, _DRAIN)
    await (machine.stop(in_order=True) if in_order else machine.lose_power())
    await asyncio.sleep(400)
    assert world.runs(service_id) == [program]
    shown = shown_with_node(world.store.tasks.get(program.task.id), world.store)
    assert "until the node is removed, or made active and drained again" in shown.status.error
    await world.set_availability(machine.id, _ACTIVE)
    await world.set_availability(machine.id, _DRAIN)
    assert await seconds_to_replacement_task(world, service_id) < 2


async def flap(world: FaultySwarm, times: int = 2):
    """Make the idle machine unreachable `times` times, and return it."""
    [idle] = [machine for machine in world.machines if not machine.kernel.programs]
    for _ in range(times):
        await away(6, idle)
    return idle


@pytest.mark.parametrize("order", [UpdateConfig.ORDER_STOP_FIRST, UpdateConfig.ORDER_START_FIRST])
@story(3)
async def test_an_update_avoids_a_flapping_node_even_if_only_it_has_capacity(world: FaultySwarm, order) -> None:
    spec = world.spec("apart", 2)
    spec.update.order, spec.task.placement.max_replicas = order, 1
    service_id = await world.deploy(spec)
    flapping = await flap(world)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(60)
    assert world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_COMPLETED
    assert flapping not in [program.machine for program in world.runs(service_id)]


@story(2)
async def test_a_drain_waits_until_the_only_other_node_stops_flapping(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("single"))
    [program] = world.programs(service_id)
    flapping = await flap(world)
    await world.set_availability(program.machine.id, _DRAIN)
    await asyncio.sleep(280)
    assert world.programs(service_id) == [program]
    assert any("1 node is flapping" in task.status.error for task in world.tasks(service_id))
    await asyncio.sleep(40)
    assert [one.machine for one in world.programs(service_id)] == [flapping]


@story(2)
async def test_a_drain_does_not_wait_if_the_drained_node_is_flapping_too(world: FaultySwarm) -> None:
    for machine in world.machines * 2:
        await away(6, machine)
    service_id = await world.deploy(world.spec("single"))
    [program] = world.programs(service_id)
    assert all(is_flapping(node, world.clock.now()) for node in world.store.nodes)
    await world.set_availability(program.machine.id, _DRAIN)
    await asyncio.sleep(30)
    assert [one.machine for one in world.programs(service_id)] == [another(world, program.machine)]


@story(4)
async def test_when_most_nodes_are_flapping_updates_keep_the_spread_and_drains_go_on(world: FaultySwarm) -> None:
    steady, *others = world.machines
    for machine in others * 2:
        await away(6, machine)
    service_id = await world.deploy(world.spec("web", 4))
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(60)
    assert sum(is_flapping(node, world.clock.now()) for node in world.store.nodes) == 3
    assert sorted(one.machine.id for one in world.programs(service_id)) == sorted(one.id for one in world.machines)
    await world.set_availability(steady.id, _DRAIN)
    await asyncio.sleep(30)
    assert [one.machine in others for one in world.programs(service_id)] == [True] * 4


@story(2)
async def test_a_flapping_node_takes_the_task_of_a_machine_that_shuts_down(world: FaultySwarm) -> None:
    spec = world.spec("single")
    spec.update.order = UpdateConfig.ORDER_START_FIRST
    service_id = await world.deploy(spec)
    [program] = world.programs(service_id)
    flapping = await flap(world)
    await world.change_node(program.machine.id, lambda node: setattr(node.description, "shutting_down", True))
    await asyncio.sleep(30)
    assert [one.machine for one in world.programs(service_id)] == [flapping]


@story(2)
async def test_a_flapping_node_gets_a_task_whose_old_node_has_failed(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("single"))
    [program] = world.programs(service_id)
    await flap(world)
    await world.set_availability(program.machine.id, _DRAIN)
    await asyncio.sleep(5)
    await program.machine.lose_power()
    assert await seconds_to_replacement_task(world, service_id) < 17


@story(1)
async def test_a_flapping_node_stays_flapping_after_another_outage(world: FaultySwarm) -> None:
    machine = await flap(world, 4)
    await asyncio.sleep(610)
    await flap(world, 1)
    assert is_flapping(world.store.nodes.get(machine.id), world.clock.now())


@pytest.mark.parametrize("then", ["returns", "stays away", "is drained"])
@story(2)
async def test_an_update_waits_for_the_unreachable_node_of_a_task_that_may_not_restart(
    world: FaultySwarm, then: str
) -> None:
    spec = world.spec("once")
    spec.task.restart.condition, spec.update.monitor.seconds = RestartPolicy.CONDITION_NONE, 20
    service_id = await world.deploy(spec)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(8)
    [new] = world.programs(service_id)
    assert new.task.spec.container.image == "app:2"
    new.machine.cut()
    await asyncio.sleep(60)
    assert world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_UPDATING
    if then == "returns":
        new.machine.set()
    elif then == "is drained":
        await world.set_availability(new.machine.id, _DRAIN)
    await asyncio.sleep(600 if then == "stays away" else 15)
    status = world.store.services.get(service_id).update_status
    assert status.state == (UpdateStatus.STATE_COMPLETED if then == "returns" else UpdateStatus.STATE_PAUSED)
    assert ("does not answer" in status.message) == (then == "stays away")
    assert world.programs(service_id) == [new]


@story(2)
async def test_an_original_task_that_started_late_is_stopped_when_its_node_returns(
    world: FaultySwarm,
) -> None:
    for machine in world.machines:
        machine.pull = (30.0, 30.0)
    service_id = await world.deploy(world.spec("single"))
    [task] = world.tasks(service_id)
    slow = next(one for one in world.machines if one.id == task.node_id)
    another(world, slow).pull = (0.1, 0.1)
    await away(40, slow)
    await asyncio.sleep(10)
    replacement_task, original = world.runs(service_id)
    assert original.task.id == task.id
    assert world.programs(service_id) == [replacement_task]


@pytest.mark.parametrize("then", ["stays away", "reboots", "is drained"])
@story(3)
async def test_an_update_completes_although_a_non_restartable_task_is_lost_with_its_node(
    world: FaultySwarm, then
) -> None:
    spec = world.spec("once")
    spec.replicated.replicas, spec.update.parallelism = 3, 1
    spec.task.restart.condition, spec.update.monitor.seconds = RestartPolicy.CONDITION_NONE, 20
    spec.update.delay.seconds = 15
    service_id = await world.deploy(spec)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(8)
    [new] = [one for one in world.programs(service_id) if one.task.spec.container.image == "app:2"]
    await new.machine.lose_power()
    await asyncio.sleep(5)
    if then == "reboots":
        new.machine.boot()
    elif then == "is drained":
        await world.set_availability(new.machine.id, _DRAIN)
    await asyncio.sleep(90)
    status = world.store.services.get(service_id).update_status
    assert status.state == UpdateStatus.STATE_COMPLETED
    assert "1 of 3 new tasks were lost with their node" in status.message
    assert [one.task.spec.container.image for one in world.programs(service_id)] == ["app:2"] * 2
