"""`flota run --volumes SERVICE.SLOT` beside the leader's loops. promises.py fails a test if two writers run at once."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.control.one_offs import create_run_task
from flota.manager.operations import Operations
from flota.specs.ids import new_id
from flota.specs.syntax.mounts import parse_mount
from flota.specs.task_states import is_one_off, is_replica, is_terminal
from flota.v1.control_pb2 import CreateRunTaskRequest
from flota.v1.types_pb2 import NodePressure, RestartPolicy, UpdateStatus
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.homes import DRAIN, errors, set_swarm
from tests.simulation.virtual_time import run
from tests.simulation.volumes.stories import begin_move, home, until
from tests.simulation.volumes.world import World

pytestmark = pytest.mark.slow


class Database:
    """A service whose program crashes after `crashes_after` seconds until its volume is repaired."""

    def __init__(self, world, service_id, crashes_after):
        self.world, self.id = world, service_id
        self.crashes_after = crashes_after
        world.crashing = lambda task: None if is_one_off(task) else self.crashes_after

    def replicas(self):
        return [program for program in self.world.programs(self.id) if is_replica(program.task)]

    def commands(self):
        return [program for program in self.world.programs(self.id) if is_one_off(program.task)]

    async def request(self, name="db.1", detach=True):
        world = self.world
        request = CreateRunTaskRequest(service_id=name, command=["repair"], volumes=True, detach=detach)
        with Operations(world.store, world.clock, world.rng).begin(caller_of(Owner(), "")) as op:
            return await op.commit(lambda tx: create_run_task(tx, op, request, new_id(world.rng)))

    async def begin(self, name="db.1"):
        await self.request(name)
        await until(self.commands)
        self.crashes_after = None
        return self.commands()[0]

    async def finish(self, command):
        """End the command, and return the replica that runs soon afterwards."""
        assert (self.commands(), self.replicas()) == ([command], [])
        command.machine.kernel.end(command.task.id, 0)
        await asyncio.sleep(5)
        [replica] = self.replicas()
        return replica


@asynccontextmanager
async def damaged(mount="", *, seed=1, nodes=2, crashes_after=1.0, age=20.0, edit=lambda spec: None):
    async with World(seed).alive(nodes) as world:
        await set_swarm(world)
        spec = world.spec("db")
        spec.ClearField("endpoint")
        spec.task.restart.delay.seconds = 1
        spec.task.container.mounts.append(parse_mount("target=/data,source=data-{{.Task.Slot}}" + mount))
        edit(spec)
        database = Database(world, await world.create(spec), crashes_after)
        await asyncio.sleep(age)
        yield database, world
        await asyncio.sleep(1)


@pytest.mark.parametrize(("mount", "crashes_after"), [("", 0.1), ("", 6.0), ("", 25.0), (",lease=8s", 1.0)])
def test_a_command_gets_the_volume_at_any_moment_of_a_crash_loop(mount, crashes_after):
    async def main(seed):
        age = 3 * crashes_after + 10 + seed * (crashes_after + 2) / 3
        async with damaged(mount, seed=seed, crashes_after=crashes_after, age=age) as (database, world):
            command = await database.begin()
            assert command.machine.id == home(world).node_id
            await asyncio.sleep(15)
            assert "waits for task db.run-1, which has volume data-1" in errors(world, database.id)
            assert (await database.finish(command)).machine is command.machine

    for seed in range(3):
        run(main(seed))


def new_image(spec):
    spec.task.container.image = "app:2"
    spec.update.deadline.seconds = 20


async def change_leader(world, service_id):
    world.stop_leader()
    await asyncio.sleep(2)
    world.start_leader()


async def update(world, service_id):
    await world.update(service_id, new_image)


async def roll_back(world, service_id):
    await update(world, service_id)
    await asyncio.sleep(5)
    await world.roll_back(service_id)


async def scale_down_and_up(world, service_id):
    for replicas in (0, 1):
        await world.update(service_id, lambda spec, count=replicas: setattr(spec.replicated, "replicas", count))
        await asyncio.sleep(5)


async def stop_and_start(world, service_id):
    for stopped in (True, False):
        await world.update(service_id, lambda spec, value=stopped: setattr(spec, "stopped", value))
        await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("event", "image", "state"),
    [
        (change_leader, "app:1", UpdateStatus.STATE_UNSPECIFIED),
        (update, "app:2", UpdateStatus.STATE_COMPLETED),
        (roll_back, "app:1", UpdateStatus.STATE_ROLLBACK_COMPLETED),
        (scale_down_and_up, "app:1", UpdateStatus.STATE_UNSPECIFIED),
        (stop_and_start, "app:1", UpdateStatus.STATE_UNSPECIFIED),
    ],
)
def test_the_slot_waits_whatever_happens_to_its_service(event, image, state):
    async def main():
        async with damaged() as (database, world):
            command = await database.begin()
            await event(world, database.id)
            await asyncio.sleep(60)
            replica = await database.finish(command)
            await asyncio.sleep(20)
            assert replica.task.spec.container.image == image
            assert world.store.services.get(database.id).update_status.state == state

    run(main())


def test_the_slot_goes_on_if_the_client_is_gone():
    async def main():
        async with damaged() as (database, world):
            task = await database.request(detach=False)
            await asyncio.sleep(5)
            database.crashes_after = None
            await asyncio.sleep(50)
            assert not database.replicas()
            await until(database.replicas)
            assert is_terminal(world.store.tasks.get(task.id))

    run(main())


def test_a_move_waits_for_the_command():
    async def main():
        async with damaged() as (database, world):
            command = await database.begin()
            [target] = (machine for machine in world.machines if machine is not command.machine)
            assert not await begin_move(world, "data-1", target.id)
            await asyncio.sleep(30)
            await database.finish(command)
            await asyncio.sleep(30)
            assert [program.machine for program in database.replicas()] == [target]

    run(main())


def test_a_drain_stops_the_command_and_moves_the_slot():
    async def main():
        async with damaged() as (database, world):
            command = await database.begin()
            await world.set_availability(command.machine.id, DRAIN)
            await asyncio.sleep(40)
            assert not database.commands()
            assert [program.machine is command.machine for program in database.replicas()] == [False]

    run(main())


@pytest.mark.parametrize(("mount", "fails_over"), [("", False), (",copies=2,every=5s,on-loss=copy,lease=8s", True)])
def test_a_slot_whose_command_is_cut_off_goes_on_only_from_a_copy(mount, fails_over):
    async def main():
        async with damaged(mount) as (database, _):
            command = await database.begin()
            await asyncio.sleep(10)
            command.machine.sends = command.machine.receives = False
            await asyncio.sleep(90)
            assert (len(database.replicas()), len(database.commands())) == ((1, 0) if fails_over else (0, 1))

    run(main())


@pytest.mark.parametrize(
    ("policy", "starts"), [({"max_attempts": 1}, True), ({"condition": RestartPolicy.CONDITION_NONE}, False)]
)
def test_a_slot_that_has_used_up_its_attempts_gets_one_more(policy, starts):
    async def main():
        async with damaged(edit=lambda spec: spec.task.restart.MergeFrom(RestartPolicy(**policy))) as (database, _):
            command = await database.begin()
            command.machine.kernel.end(command.task.id, 0)
            await asyncio.sleep(10)
            assert bool(database.replicas()) == starts

    run(main())


def test_a_command_fits_on_a_node_that_its_slot_fills():
    def reserve_all(spec):
        spec.task.resources.reservations.nano_cpus = 60 * 10**9

    async def main():
        async with damaged(edit=reserve_all) as (database, _):
            await database.finish(await database.begin())

    run(main())


def test_a_command_runs_on_a_node_whose_disk_is_full():
    async def main():
        async with damaged(nodes=1) as (database, world):
            pressure = NodePressure.NODE_PRESSURE_DISK
            await world.change_node(world.machines[0].id, lambda node: node.description.pressures.append(pressure))
            await database.finish(await database.begin())

    run(main())


def test_a_global_service_on_a_reserved_node():
    async def main():
        async with damaged(nodes=1, edit=lambda spec: getattr(spec, "global").SetInParent()) as (database, world):
            await world.change_node(world.machines[0].id, lambda node: setattr(node.spec, "reserved_for", "other"))
            command = await database.begin("db.node1")
            await asyncio.sleep(15)
            replica = await database.finish(command)
            assert replica.task.spec.container.mounts == command.task.spec.container.mounts

    run(main())
