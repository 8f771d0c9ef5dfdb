"""Nodes that send heartbeats in time, but are late to notice or report that a program has ended."""

import asyncio

import pytest

from flota.manager.controllers.stacks.verdict import Failure, Wait
from flota.manager.controllers.stacks.waits import until_over
from flota.specs.services.convergence import Goal
from flota.v1.stack_pb2 import StackRun
from flota.v1.types_pb2 import NodeAvailability, TaskState, UpdateConfig
from tests.simulation.orchestration.faulty_swarm import JOB_SECONDS, FaultySwarm
from tests.simulation.orchestration.rollouts import running
from tests.simulation.orchestration.stories import story
from tests.simulation.orchestration.verdicts import COMPLETED, ROLLBACK, ROLLED_BACK, new_image, status, verdict

_MONITOR, _LATE = 3, 8.0
_ORDERS = [UpdateConfig.ORDER_STOP_FIRST, UpdateConfig.ORDER_START_FIRST]


async def deploy(world: FaultySwarm, order=UpdateConfig.ORDER_STOP_FIRST) -> str:
    """A service whose image `bad` exits after half a second."""
    world.crashing = lambda task: 0.5 if task.spec.container.image == "bad" else None
    spec = world.spec("web")
    spec.update.order, spec.update.failure_action, spec.update.monitor.seconds = order, ROLLBACK, _MONITOR
    return await world.deploy(spec)


async def update_until_it_runs(world: FaultySwarm, service_id: str, image: str) -> None:
    await new_image(world, service_id, image)
    await world.until(lambda: any(task.spec.container.image == image for task in world.up(service_id)))


@pytest.mark.parametrize("order", _ORDERS)
@pytest.mark.parametrize("delay", ["report_delay", "exit_delay"])
@story(1)
async def test_a_version_that_exits_at_once_fails_however_late_the_node_is(world: FaultySwarm, order, delay) -> None:
    service_id = await deploy(world, order)
    [old] = world.programs(service_id)
    await update_until_it_runs(world, service_id, "bad")
    setattr(old.machine, delay, _LATE)
    assert await verdict(world, service_id) == ROLLED_BACK
    assert (old.ended is None) == (order == UpdateConfig.ORDER_START_FIRST)


@pytest.mark.parametrize("order", _ORDERS)
@pytest.mark.parametrize("late", [0.0, _LATE])
@story(1)
async def test_a_working_update_completes_as_soon_as_the_node_confirms(world: FaultySwarm, order, late) -> None:
    service_id = await deploy(world, order)
    await update_until_it_runs(world, service_id, "app:2")
    world.machines[0].report_delay, began = late, world.clock.now()
    assert await verdict(world, service_id) == COMPLETED
    assert _MONITOR + late - 0.1 < world.clock.now() - began < _MONITOR + late + 0.3


@story(1)
async def test_a_new_leader_receives_the_confirmation_requested_by_the_old_leader(world: FaultySwarm) -> None:
    service_id = await deploy(world)
    await update_until_it_runs(world, service_id, "app:2")
    world.machines[0].report_delay = _LATE
    await asyncio.sleep(_MONITOR + 1)
    world.stop_leader()
    world.machines[0].report_delay = 0.0
    world.start_leader()
    assert await verdict(world, service_id, within=10) == COMPLETED


@story(1)
async def test_an_update_ends_at_its_deadline_if_the_node_never_answers(world: FaultySwarm) -> None:
    service_id = await deploy(world)
    await update_until_it_runs(world, service_id, "app:2")
    world.machines[0].kernel.is_alive = lambda container_id: False
    await world.until(lambda: status(world, service_id).failure, within=1000)
    assert status(world, service_id).failure == "task web.1 on node1 was not confirmed as running by its node"


@story(2)
async def test_a_drain_keeps_a_task_whose_replacement_exited_unnoticed(world: FaultySwarm) -> None:
    service_id = await deploy(world, UpdateConfig.ORDER_START_FIRST)
    [old] = world.programs(service_id)
    world.crashing = lambda task: 0.5
    for machine in world.machines:
        machine.exit_delay = _LATE
    await world.set_availability(old.machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    await asyncio.sleep(30)
    assert len(world.runs(service_id)) > 1
    assert old.ended is None


@story(2)
async def test_a_job_that_succeeded_just_before_a_drain_does_not_run_again(world: FaultySwarm) -> None:
    service_id = await world.deploy(world.job("migrate"))
    [run] = world.programs(service_id)
    run.machine.exit_delay = _LATE
    await asyncio.sleep(JOB_SECONDS)
    assert run.succeeded
    await world.set_availability(run.machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
    await asyncio.sleep(30)
    assert world.runs(service_id) == [run]
    assert world.store.tasks.get(run.task.id).status.state == TaskState.TASK_STATE_COMPLETE


@pytest.mark.parametrize("delay", ["report_delay", "exit_delay"])
@story(1)
async def test_a_canary_that_exited_unnoticed_gets_no_requests(world: FaultySwarm, delay) -> None:
    web = await running(world, 1, canary="50%:1s", canary_too_few="continue")
    await web.update(image="app:crashes")
    await world.until(lambda: any(task.on_trial for task in world.up(web.id)))
    setattr(world.machines[0], delay, _LATE)
    await world.until(lambda: web.service.gate.percent or web.service.update_status.failure)
    assert web.service.update_status.failure.startswith("task web.canary-1 failed")
    assert not web.service.gate.percent


async def create_and_wait(world: FaultySwarm, image: str, prepare) -> None:
    """Create a service and wait as a stack release does. `prepare` is called with the machine once the task runs."""
    world.crashing = lambda task: 0.5 if task.spec.container.image == "bad" else None
    spec = world.spec("web")
    spec.task.container.image, spec.update.monitor.seconds = image, _MONITOR
    spec.task.restart.condition = spec.task.restart.CONDITION_NONE
    service_id = await world.create(spec)
    await world.until(lambda: world.up(service_id))
    prepare(world.machines[0])
    run = StackRun(stall_timeout={"seconds": 60})
    await until_over(world.store, world.clock, run, Wait({service_id: Goal.STABLE}), lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("delay", ["report_delay", "exit_delay"])
@story(1)
async def test_the_wait_for_a_new_service_fails_however_late_its_node_is(world: FaultySwarm, delay) -> None:
    with pytest.raises(Failure, match=r"task web\.1 failed once"):
        await create_and_wait(world, "bad", lambda machine: setattr(machine, delay, _LATE))


@pytest.mark.parametrize(("late", "seconds"), [(0.0, _MONITOR), (_LATE, _MONITOR + _LATE)])
@story(1)
async def test_the_wait_for_a_working_service_accepts_a_late_answer(world: FaultySwarm, late, seconds) -> None:
    began = world.clock.now()
    await create_and_wait(world, "app:1", lambda machine: setattr(machine, "report_delay", late))
    assert seconds < world.clock.now() - began < seconds + 2


@story(1)
async def test_the_wait_for_a_new_service_ends_if_its_node_never_answers(world: FaultySwarm) -> None:
    with pytest.raises(Failure, match=r"web\.1 is unconfirmed: its node has not confirmed that it still runs"):
        await create_and_wait(world, "app:1", lambda machine: setattr(machine.kernel, "is_alive", lambda id: False))


@pytest.mark.parametrize("delay", ["report_delay", "exit_delay"])
@story(1)
async def test_a_canary_that_exits_unnoticed_at_the_end_of_its_step_does_not_pass(world: FaultySwarm, delay) -> None:
    web = await running(world, 1, canary="50%:20s")
    world.crashing = lambda task: 22.0 if task.spec.container.image == "app:2" else None
    await web.update(image="app:2")
    await world.until(lambda: web.service.gate.percent)
    setattr(world.machines[0], delay, _LATE)
    await world.until(lambda: not web.service.gate.percent)
    assert web.service.update_status.failure.startswith("task web.canary-1 failed")


@story(1)
async def test_a_canary_s_step_fails_at_the_deadline_if_the_node_never_answers(world: FaultySwarm) -> None:
    web = await running(world, 1, canary="50%:20s")
    await web.update(image="app:2")
    await world.until(lambda: web.service.gate.percent)
    world.machines[0].kernel.is_alive = lambda container_id: False
    await world.until(lambda: not web.service.gate.percent, within=1000)
    assert web.service.update_status.failure == "task web.canary-1 was not confirmed as running by its node"


@story(2)
async def test_a_canary_older_than_the_deadline_outlasts_a_restart_of_its_daemon(world: FaultySwarm) -> None:
    web = await running(world, 2, canary="50%", update_deadline="30s")
    await web.update(image="app:2")
    await asyncio.sleep(60)
    [canary] = web.canaries()
    await canary.machine.stop(in_order=True)
    await asyncio.sleep(20)
    assert (web.service.update_status.failure, web.service.gate.percent) == ("", 50)
    await world.until(lambda: web.service.update_status.failure, within=20)
