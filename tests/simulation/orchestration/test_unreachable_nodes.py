"""One scenario for each row of docs/reference/failures.md. Each also checks the guarantees of promises.py."""

import asyncio

import pytest

from flota.manager.control.tasks import shown_with_node
from flota.manager.operations.services.statuses import status_of
from flota.v1.objects_pb2 import Cluster
from flota.v1.types_pb2 import (
    NodeAvailability,
    NodeState,
    RebalancePolicy,
    RestartPolicy,
    TaskState,
    UpdateConfig,
    UpdateStatus,
)
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.stories import another, away, seconds_to_replacement_task, story


@story(3)
async def test_the_only_replica_keeps_its_traffic_and_its_place_in_a_short_outage(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("single"))
    [program] = world.programs(service_id)
    other, task_id = another(world, program.machine), program.task.id
    assert task_id in other.balanced
    program.machine.cut()
    await asyncio.sleep(3.4)
    assert task_id in other.balanced
    store = world.store
    status = status_of(store.services.get(service_id), world.tasks(service_id), store.nodes.get, world.clock.now())
    assert status.running_tasks == 0
    assert (
        "is unreachable: the task counts as lost from" in shown_with_node(store.tasks.get(task_id), store).status.error
    )
    await away(7, program.machine)
    assert task_id in other.balanced
    assert world.runs(service_id) == world.programs(service_id) == [program]
    assert not shown_with_node(store.tasks.get(task_id), store).status.error


@pytest.mark.parametrize(
    ("replicas", "own", "swarms", "expected"),
    [(3, None, None, 3), (1, None, None, 15), (3, 40, None, 40), (1, None, 8, 8), (1, 20, 8, 20)],
)
@story(3)
async def test_a_replacement_task_starts_after_lost_after(world: FaultySwarm, replicas, own, swarms, expected) -> None:
    spec = world.spec("app", replicas)
    if own:
        spec.lost_after.duration.seconds = own
    if swarms:
        cluster = Cluster()
        cluster.CopyFrom(world.store.cluster)
        cluster.spec.lost_after.duration.seconds = swarms
        await world.store.update(lambda tx: tx.update(cluster))
    service_id = await world.deploy(spec)
    await world.programs(service_id)[0].machine.lose_power()
    assert await seconds_to_replacement_task(world, service_id) == pytest.approx(expected, abs=1.2)


@story(2)
async def test_lost_after_never_prevents_replacement_until_the_node_is_drained(world: FaultySwarm) -> None:
    spec = world.spec("db")
    spec.lost_after.never = True
    service_id = await world.deploy(spec)
    [program] = world.programs(service_id)
    program.machine.cut()
    await asyncio.sleep(60)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(200)
    assert world.runs(service_id) == [program]
    await world.set_availability(program.machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    assert await seconds_to_replacement_task(world, service_id) < 2


@story(2)
async def test_an_update_that_waits_for_an_unreachable_node_ends_at_its_deadline(world: FaultySwarm) -> None:
    spec = world.spec("db")
    spec.lost_after.never, spec.update.deadline.seconds = True, 20
    service_id = await world.deploy(spec)
    world.programs(service_id)[0].machine.cut()
    await asyncio.sleep(5)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(21)
    status = world.store.services.get(service_id).update_status
    assert status.state == UpdateStatus.STATE_PAUSED
    assert "did not answer within 20s" in status.message


@story(2)
async def test_a_short_deadline_waits_for_the_replacement_task_of_an_unreachable_node(world: FaultySwarm) -> None:
    spec = world.spec("db")
    spec.lost_after.duration.seconds, spec.update.deadline.seconds = 60, 20
    service_id = await world.deploy(spec)
    world.programs(service_id)[0].machine.cut()
    await asyncio.sleep(5)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    await asyncio.sleep(100)
    assert world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_COMPLETED


@story(3)
async def test_unreplaced_tasks_keep_running_when_their_node_returns(world: FaultySwarm) -> None:
    machine = world.machines[0]
    full, once = world.spec("full", 3), world.spec("once", on=machine)
    full.task.placement.max_replicas = 1
    once.task.restart.condition = RestartPolicy.CONDITION_NONE
    specs = (world.spec("agent", None), world.spec("pinned", on=machine, volume=True), full, once)
    services = [await world.deploy(spec) for spec in specs]
    before = list(world.promises.programs)
    await away(100, machine)
    assert world.promises.programs == before
    assert all(program.ended is None for program in before)
    assert {task.id for id in services for task in world.up(id)} == {program.task.id for program in before}
    assert machine.balanced == {program.task.id for program in before}


@story(2)
async def test_a_job_that_succeeded_on_an_unreachable_node_is_complete(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.job("job", on=world.machines[0]))
    await away(40, world.machines[0])
    assert len(world.runs(service_id)) == 1
    assert [task.status.state for task in world.tasks(service_id)] == [TaskState.TASK_STATE_COMPLETE]


@story(1)
async def test_a_job_that_succeeded_on_a_node_that_was_given_up_does_not_run_again(world: FaultySwarm) -> None:
    [machine] = world.machines
    service_id = await world.deploy(world.job("job"))
    machine.cut()
    for availability in (NodeAvailability.NODE_AVAILABILITY_DRAIN, NodeAvailability.NODE_AVAILABILITY_ACTIVE):
        await asyncio.sleep(5)
        await world.set_availability(machine.id, availability)
    await away(5, machine)
    assert len(world.runs(service_id)) == 1
    assert all(task.status.state > TaskState.TASK_STATE_RUNNING for task in world.tasks(service_id))


@story(3)
async def test_a_returned_task_is_kept_over_its_replacement_to_restore_the_spread(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 3))
    before = world.programs(service_id)
    await away(20, world.machines[0])
    assert len(world.runs(service_id)) == 4
    assert world.programs(service_id) == before


@pytest.mark.parametrize("volume", [False, True])
@story(2)
async def test_a_returned_single_replica_is_kept_only_if_it_has_the_data(world: FaultySwarm, volume) -> None:
    service_id = await world.deploy(world.spec("single", volume=volume))
    await away(30, world.programs(service_id)[0].machine)
    original, replacement_task = world.runs(service_id)
    assert world.programs(service_id) == [original if volume else replacement_task]


@story(3)
async def test_a_replacement_task_is_kept_if_the_original_died_with_its_machine(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 3))
    await world.machines[0].lose_power()
    await asyncio.sleep(20)
    serving = world.programs(service_id)
    world.machines[0].boot()
    await asyncio.sleep(10)
    assert len(serving) == 3
    assert world.programs(service_id) == serving


@story(2)
async def test_a_service_that_was_stopped_meanwhile_stops_on_the_node_that_returns(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("agent", None))
    world.machines[0].cut()
    await asyncio.sleep(10)
    await world.update(service_id, lambda spec: setattr(spec, "stopped", True))
    await away(1, world.machines[0])
    assert not world.programs(service_id)


@story(4)
async def test_an_isolated_leader_stops_no_tasks_and_removes_no_endpoints(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 8))
    before = world.programs(service_id)
    for machine in world.machines:
        machine.cut()
    await asyncio.sleep(40)
    for machine in world.machines:
        machine.set()
    for _ in range(500):
        await asyncio.sleep(0.02)
        assert all(len(machine.balanced) == 8 for machine in world.machines)
    assert world.runs(service_id) == world.programs(service_id) == before


@story(4)
async def test_replacements_are_delayed_and_throttled_when_most_nodes_fail_at_once(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 4))
    for machine in world.machines[1:]:
        await machine.lose_power()
    await asyncio.sleep(3.5)
    assert len(world.machines[0].balanced) == 1
    waits = [await seconds_to_replacement_task(world, service_id) for _ in range(3)]
    assert waits == pytest.approx([60, 10, 10], abs=1.5)


@story(3)
async def test_a_new_leader_waits_for_a_worker_that_is_slow_to_find_it(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 3))
    world.stop_leader()
    world.machines[0].cut()
    await asyncio.sleep(40)
    world.start_leader()
    assert await seconds_to_replacement_task(world, service_id) == pytest.approx(30, abs=1)


@story(3)
async def test_an_announced_daemon_restart_delays_replacement_across_a_failover(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.spec("web", 3))
    machine, other, _ = world.machines
    await machine.stop(in_order=True)
    await asyncio.sleep(100)
    world.stop_leader()
    world.start_leader()
    await asyncio.sleep(100)
    assert len(other.balanced) == len(world.runs(service_id)) == 3
    assert world.store.nodes.get(machine.id).status.state == NodeState.NODE_STATE_DISCONNECTED
    assert await seconds_to_replacement_task(world, service_id) == pytest.approx(100, abs=1.5)


@story(2)
async def test_updates_wait_for_a_slow_restart_of_another_node_across_a_failover(world: FaultySwarm) -> None:
    slow, other = world.machines
    services = []
    for order in (UpdateConfig.ORDER_START_FIRST, UpdateConfig.ORDER_STOP_FIRST):
        spec = world.spec(f"web{order}", 2, on=other)
        spec.update.order = order
        spec.update.parallelism = 1
        spec.update.deadline.seconds = 30
        services.append(await world.deploy(spec))
    await world.deploy(world.spec("client", on=slow))
    known = list(world.promises.programs)
    await slow.stop(in_order=True)
    for service_id in services:
        await world.update(service_id, lambda spec: spec.task.container.env.append("V=2"))
    await asyncio.sleep(130)
    world.stop_leader()
    world.start_leader()
    await asyncio.sleep(130)
    assert all(program.ended is None for program in known)
    slow.start()
    await asyncio.sleep(60)
    for service_id in services:
        assert world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_COMPLETED


@story(2)
async def test_a_flapping_node_temporarily_gets_no_new_tasks(world: FaultySwarm) -> None:
    spec = world.spec("web", 2)
    spec.rebalance = RebalancePolicy.REBALANCE_POLICY_ON_JOIN
    service_id = await world.deploy(spec)
    flapping = world.machines[0]
    await away(10, flapping)
    assert len(flapping.kernel.programs) == 1
    await away(10, flapping)
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
    for _ in range(28):
        assert not flapping.kernel.programs
        await asyncio.sleep(10)
    await asyncio.sleep(40)
    assert len(flapping.kernel.programs) == 1
