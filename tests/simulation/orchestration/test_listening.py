"""With default settings no node sends traffic to a replacement task before it listens. The workers are real."""

import asyncio
import copy
import math
from unittest.mock import AsyncMock

import pytest

from flota.manager.control.servicer import Control
from flota.specs.rollout.status import evaluate
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.types_pb2 import NodeAvailability, UpdateConfig, UpdateStatus
from flota.worker.runtime.execution.processes import Completed
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.machines import Kernel, Machine
from tests.unit.worker.node import virtual

REPLICAS, LISTENS_AFTER = 4, 8.0


class SlowKernel(Kernel):
    """Programs listen on port 80 some seconds after their start, except `deaf`. `closes` listens for 2 s."""

    def listens(self, task_id):
        program = self.programs.get(task_id)
        if program is None:
            return False
        duration = {"deaf": 0, "closes": 2}.get(program.task.spec.container.image, math.inf)
        return 0 <= self._world.clock.now() - (program.started + LISTENS_AFTER) < duration

    async def execute(self, container_id, argv, *, limit):
        return Completed(0, "")

    async def listening_ports(self, task, pids):
        return {80} if self.listens(task.id) else set()


class SlowMachine(Machine):
    kernel_kind = SlowKernel


class SlowWeather(FaultySwarm):
    machine_kind = SlowMachine

    async def serving(self, order=UpdateConfig.ORDER_STOP_FIRST):
        spec = self.spec("web", REPLICAS)
        spec.update.order, spec.update.parallelism = order, 1
        spec.update.deadline.seconds = 70
        web = await self.create(spec)
        await asyncio.sleep(2 * LISTENS_AFTER)
        return web

    def listening(self):
        return {id for machine in self.machines for id in machine.kernel.programs if machine.kernel.listens(id)}

    async def set_image(self, service_id, image):
        await self.update(service_id, lambda spec: setattr(spec.task.container, "image", image))


@pytest.mark.parametrize("order", [UpdateConfig.ORDER_STOP_FIRST, UpdateConfig.ORDER_START_FIRST])
@pytest.mark.parametrize("change", ["update", "rollback", "drain", "new leader", "worker restart"])
@virtual
async def test_only_listening_tasks_get_traffic(change, order):
    async with SlowWeather(1).alive(nodes=2) as world:
        web = await world.serving(order)
        first, before = world.machines[0], world.listening()
        if change == "drain":
            await world.set_availability(first.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        else:
            await world.set_image(web, "app:2")
        for tick in range(750):
            if (tick, change) == (40, "rollback"):
                await world.roll_back(web)
            elif (tick, change) == (40, "new leader"):
                world.stop_leader()
                world.start_leader()
            elif (tick, change) == (40, "worker restart"):
                for machine in world.machines:
                    await machine.stop(in_order=True)
                    machine.start()
            running = {program.task.id for program in world.programs(web)}
            assert all(machine.balanced & running <= world.listening() for machine in world.machines)
            assert len(world.listening()) >= REPLICAS - 1
            await asyncio.sleep(0.1)
        assert {task.id for task in world.up(web)} == world.listening() == world.machines[1].balanced
        keeps_all_tasks = (change, order) == ("rollback", UpdateConfig.ORDER_START_FIRST)
        assert (world.listening() == before) == keeps_all_tasks


@virtual
async def test_an_update_that_drops_an_unpublished_port_waits_once_and_warns():
    async with SlowWeather(1).alive(nodes=2) as world:
        web = await world.serving()
        await world.update(web, lambda spec: spec.ClearField("endpoint"))
        await asyncio.sleep(100)
        await world.set_image(web, "deaf")
        await asyncio.sleep(1)
        await world.until(
            lambda: world.store.services.get(web).update_status.state == UpdateStatus.STATE_COMPLETED, 100
        )
        warning = "did not listen on port 80 within 60 s, unlike the task that it replaced; it listens on no port"
        assert [task.status.error for task in world.up(web) if task.status.error] == [warning]
        rollout = evaluate(world.store.services.get(web), world.tasks(web), world.store.nodes, None, 0.0).rollout
        command = "flota service update --wait-for-ports none web"
        hint = f"(if it need not listen there, to count it as ready and stop any old tasks: {command})"
        assert [text.endswith(f"{warning} {hint}") for text in rollout.skipped] == [True]


@virtual
async def test_a_version_that_never_opens_its_published_port_fails_its_update():
    async with SlowWeather(1).alive(nodes=2) as world:
        web = await world.serving()
        await world.set_image(web, "deaf")
        await world.until(lambda: world.store.services.get(web).update_status.state == UpdateStatus.STATE_PAUSED, 80)
        assert "waiting until it listens on port 80" in world.store.services.get(web).update_status.failure
        assert len(world.listening()) == REPLICAS - 1
        assert world.machines[0].balanced == world.listening()


@pytest.mark.parametrize(
    ("image", "order", "check", "left"),
    [
        ("closes", UpdateConfig.ORDER_STOP_FIRST, [], REPLICAS - 1),
        ("closes", UpdateConfig.ORDER_START_FIRST, [], REPLICAS),
        ("deaf", UpdateConfig.ORDER_START_FIRST, ["CMD", "true"], REPLICAS - 1),
    ],
)
@virtual
async def test_a_started_task_without_its_published_port_fails_the_update(image, order, check, left):
    async with SlowWeather(1).alive(nodes=2) as world:
        web = await world.serving(order)
        version = ContainerSpec(image=image, healthcheck={"test": check})
        await world.update(web, lambda spec: spec.task.container.MergeFrom(version))
        await world.until(lambda: world.store.services.get(web).update_status.state == UpdateStatus.STATE_PAUSED, 200)
        assert "listens on none" in world.store.services.get(web).update_status.failure
        assert len(world.listening()) == left


class FrontedKernel(SlowKernel):
    """Port 80 opens at once, and forwards to the slow application's port."""

    async def listening_ports(self, task, pids):
        return {80, 9000} if self.listens(task.id) else {80}

    async def inner_connections(self, task):
        return {9000}


@virtual
async def test_a_single_replica_gets_no_traffic_before_the_application_behind_its_front_port_listens(monkeypatch):
    monkeypatch.setattr(SlowMachine, "kernel_kind", FrontedKernel)
    monkeypatch.setattr(FrontedKernel, "holds_connections", lambda *_: True)
    async with SlowWeather(1).alive(nodes=1) as world:
        spec = world.spec("web")
        spec.endpoint.ports.add(target_port=80, published_port=8080)
        web = await world.deploy(spec)
        await asyncio.sleep(2 * LISTENS_AFTER)
        for image in ("app:2", "app:3"):
            await world.set_image(web, image)
            for _ in range(40):
                await asyncio.sleep(0.5)
                assert world.machines[0].balanced <= world.listening()
            (program,) = world.programs(web)
            assert (program.task.spec.container.image, world.machines[0].balanced) == (image, {program.task.id})


@virtual
async def test_a_front_port_that_has_had_no_request_gets_clients_while_its_own_connections_wait(monkeypatch):
    hold = AsyncMock()
    monkeypatch.setattr(SlowMachine, "kernel_kind", FrontedKernel)
    monkeypatch.setattr(FrontedKernel, "holds_connections", lambda *_: True)
    monkeypatch.setattr(FrontedKernel, "inner_connections", AsyncMock(return_value=set()))
    monkeypatch.setattr(FrontedKernel, "hold_inner_connections", hold)
    async with SlowWeather(1).alive(nodes=1) as world:
        spec = world.spec("web")
        spec.endpoint.ports.add(target_port=80, published_port=8080)
        web = await world.deploy(spec)
        await asyncio.sleep(2 * LISTENS_AFTER)
        await world.set_image(web, "app:2")
        await world.until(lambda: world.machines[0].balanced - world.listening(), 20)
        assert [call.args[1] for call in hold.mock_calls] == [{9000}]
        await asyncio.sleep(2 * LISTENS_AFTER)
        assert [call.args[1] for call in hold.mock_calls] == [{9000}, set()]


class DebuggedKernel(SlowKernel):
    """`app` opens the published port only while `opened` has its task, `server` always, and `crasher` for 3 s."""

    opened = frozenset()

    async def listening_ports(self, task, pids):
        image = task.spec.container.image
        if task.id not in self.programs:
            return set()
        if image == "crasher" and self._world.clock.now() > self.programs[task.id].started + 3:
            self.end(task.id, 1)
        return {80} if task.id in self.opened or image in ("server", "crasher") else set()


async def result_of_update(world, web, image):
    service = copy.deepcopy(world.store.services.get(web))
    service.spec.task.container.image = image
    request = UpdateServiceRequest(service_id=web, version=service.meta.version, spec=service.spec)
    await Control(world.store, world.clock, world.rng, list).UpdateService(request, None)
    await asyncio.sleep(1)
    ends = (UpdateStatus.STATE_COMPLETED, UpdateStatus.STATE_PAUSED)
    await world.until(lambda: world.store.services.get(web).update_status.state in ends, 400)
    return "completed" if world.store.services.get(web).update_status.state == ends[0] else "paused"


async def deploy_debugged(world, image, replicas, order):
    spec = world.spec("web", replicas)
    spec.endpoint.ports.add(target_port=80, published_port=8080)
    spec.task.container.image = image
    spec.update.order, spec.update.parallelism, spec.update.deadline.seconds = order, 1, 30
    web = await world.deploy(spec)
    await asyncio.sleep(6)
    return web


ORDERS = [UpdateConfig.ORDER_STOP_FIRST, UpdateConfig.ORDER_START_FIRST]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("replicas", "pause"), [(1, 0), (2, 0), (2, 30)])
@virtual
async def test_a_port_that_was_open_for_a_moment_obliges_no_later_version(monkeypatch, order, replicas, pause):
    monkeypatch.setattr(SlowMachine, "kernel_kind", DebuggedKernel)
    async with SlowWeather(1).alive(nodes=1) as world:
        web = await deploy_debugged(world, "app:1", replicas, order)
        world.machines[0].kernel.opened = {world.up(web)[0].id}
        await asyncio.sleep(8)
        world.machines[0].kernel.opened = set()
        await asyncio.sleep(pause)
        assert [await result_of_update(world, web, image) for image in ("app:2", "app:3")] == ["completed"] * 2


@pytest.mark.parametrize(("order", "replicas"), [(ORDERS[0], 1), (ORDERS[0], 3), (ORDERS[1], 1)])
@pytest.mark.parametrize(("first", "result"), [("app:1", "completed"), ("server", "paused")])
@virtual
async def test_a_failed_version_neither_adds_nor_removes_a_served_port(monkeypatch, order, replicas, first, result):
    monkeypatch.setattr(SlowMachine, "kernel_kind", DebuggedKernel)
    async with SlowWeather(1).alive(nodes=1) as world:
        web = await deploy_debugged(world, first, replicas, order)
        assert await result_of_update(world, web, "crasher") == "paused"
        # The failed version's restarts displace the first version from the slot's history.
        await asyncio.sleep(90)
        assert await result_of_update(world, web, "app:2") == result


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("fix", "result"), [("app:2", "paused"), ("server", "completed")])
@virtual
async def test_the_fix_of_a_first_version_that_crashes_has_to_listen(monkeypatch, order, fix, result):
    monkeypatch.setattr(SlowMachine, "kernel_kind", DebuggedKernel)
    async with SlowWeather(1).alive(nodes=1) as world:
        web = await deploy_debugged(world, "crasher", 2, order)
        await asyncio.sleep(30)
        assert await result_of_update(world, web, fix) == result
