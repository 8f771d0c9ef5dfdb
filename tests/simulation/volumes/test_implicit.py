"""Implicit volumes, with the real moves, copies and volumes of world.py. Each image has an empty VOLUME at /data."""

import asyncio
import copy
from contextlib import asynccontextmanager

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.operations import Operations
from flota.manager.operations.admission.image_volumes import FilesAtRisk
from flota.manager.operations.admission.proposal import Intent, Origin
from flota.manager.operations.services import services
from flota.specs.rollout.updates import is_rolled_back
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.kept_paths import reported
from flota.v1.types_pb2 import NodeAvailability, UpdateConfig
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.homes import DRAIN, set_swarm
from tests.simulation.orchestration.stored_swarms import upgrade_from
from tests.simulation.scenes import in_scene, on_virtual_time
from tests.simulation.volumes import world as with_disks
from tests.simulation.volumes.implicit_kernel import WITHOUT_VOLUME, Kernel
from tests.simulation.volumes.stories import deploy, until
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow


class Machine(with_disks.Machine):
    kernel_kind = Kernel


class World(with_disks.World):
    machine_kind = Machine
    db: str

    @property
    def home(self):
        [program] = self.programs(self.db)
        return program.machine

    @property
    def rows(self):
        [program] = self.programs(self.db)
        directory = reported(self.store.tasks.get(program.task.id).status.container)["/data"]
        return program.machine.kernel.places.data(directory) / "rows"

    @property
    def volumes(self):
        return sorted(one.name for machine in self.machines for one in machine.volumes.all())

    async def write(self, text="1\n"):
        self.rows.write_text(text)
        await asyncio.sleep(3)

    async def edit(self, change, **origin):
        spec = copy.deepcopy(self.store.services.get(self.db).spec)
        change(spec)
        await self.do(services.update_service, self.db, spec, None, Origin(**origin))

    async def do(self, operation, *arguments):
        with Operations(self.store, self.clock, self.rng).begin(caller_of(Owner(), "")) as op:
            await op.commit(lambda tx: operation(tx, op, *arguments))
        await asyncio.sleep(30)

    async def fail_update(self, change, *, before_end=lambda: None, **origin):
        """Make an update whose first task crashes, and return the failure after its rollback."""

        runs = len(self.runs(self.db))

        async def crash():
            await until(lambda: len(self.runs(self.db)) > runs)
            await asyncio.sleep(1)
            before_end()
            await asyncio.sleep(2)
            self.home.kernel.end(self.programs(self.db)[0].task.id, 1)

        await asyncio.gather(crash(), self.edit(lambda spec: (change(spec), rolls_back(spec)), **origin))
        service = self.store.services.get(self.db)
        assert is_rolled_back(service)
        return service.update_status.failure

    def write_at_stop(self):
        rows, kernel = self.rows, self.home.kernel
        end, [program] = kernel.end, self.programs(self.db)

        def save_and_end(task_id, code):
            if task_id == program.task.id and program.ended is None:
                rows.write_text("1\n")
            end(task_id, code)

        kernel.end = save_and_end

    async def drain(self):
        await self.set_availability((home := self.home).id, DRAIN)
        await asyncio.sleep(40)
        assert self.home is not home


def story(*mounts):
    @asynccontextmanager
    async def scene():
        async with World(1).alive(3) as world:
            await set_swarm(world)
            world.db = await deploy(world, "db", mounts)
            await asyncio.sleep(8)
            yield (world,)

    return in_scene(scene, provided=1)


def force(spec):
    spec.task.force_update += 1


def new_image(spec):
    spec.task.container.image = "app:2"


def drop_volume(spec):
    spec.task.container.image = WITHOUT_VOLUME


def give_up(spec):
    spec.task.container.mounts.append(parse_mount("type=tmpfs,target=/data"))


def take_back(spec):
    del spec.task.container.mounts[:]


def rolls_back(spec):
    spec.update.failure_action = UpdateConfig.FAILURE_ACTION_ROLLBACK
    spec.update.monitor.seconds = 10


def start_first(spec):
    spec.update.order = UpdateConfig.ORDER_START_FIRST


@story()
async def test_the_files_outlast_every_change_and_the_service(world):
    await world.write()
    [name] = world.volumes
    world.home.kernel.end(world.programs(world.db)[0].task.id, 1)
    await asyncio.sleep(20)
    await world.edit(lambda spec: (new_image(spec), start_first(spec)))
    *_, before, after = world.runs(world.db)
    assert (after.task.spec.container.image, before.ended <= after.started) == ("app:2", True)
    await world.roll_back(world.db)
    await asyncio.sleep(30)
    await world.edit(lambda spec: setattr(spec.replicated, "replicas", 0))
    await world.edit(lambda spec: setattr(spec.replicated, "replicas", 1))
    await world.drain()
    assert (world.rows.read_text(), world.rows.parts[-3]) == ("1\n", name)
    assert not world.store.services.get(world.db).spec.task.container.mounts
    rows = world.rows
    await world.remove(world.db)
    await asyncio.sleep(30)
    world.db = await deploy(world, "db", [])
    await asyncio.sleep(8)
    assert (rows.exists(), world.rows.exists()) == (True, False)


@story()
async def test_a_volume_that_was_never_written_ties_nothing_and_goes(world):
    await world.edit(lambda spec: (force(spec), start_first(spec)))
    *_, before, after = world.runs(world.db)
    assert after.started < before.ended
    await world.drain()
    await (home := world.home).lose_power()
    await asyncio.sleep(60)
    assert world.home is not home
    home.boot()
    await world.remove(world.db)
    await asyncio.sleep(60)
    assert not world.volumes


@story()
async def test_empty_files_outlast_a_crash_and_a_stop_but_tie_nothing(world):
    for machine in set(world.machines) - {world.home}:
        await world.set_availability(machine.id, DRAIN)
    (marker := world.rows).touch()
    (folder := marker.with_name("folder")).mkdir()
    world.home.kernel.end(world.programs(world.db)[0].task.id, 1)
    await asyncio.sleep(20)
    # The managers delete the earlier tasks meanwhile.
    for _ in range(6):
        await world.edit(force)
    await world.edit(lambda spec: setattr(spec, "stopped", True))
    await world.edit(lambda spec: setattr(spec, "stopped", False))
    await world.edit(lambda spec: setattr(spec.replicated, "replicas", 0))
    await world.edit(lambda spec: setattr(spec.replicated, "replicas", 1))
    assert (world.rows, marker.exists(), folder.exists()) == (marker, True, True)
    assert not world.store.services.get(world.db).implicit_volumes
    await world.remove(world.db)
    await asyncio.sleep(30)
    assert not world.volumes


@pytest.mark.parametrize("change", [None, new_image, drop_volume])
@story()
async def test_the_first_write_may_come_while_the_task_stops(world, change):
    world.write_at_stop()
    await (world.edit(change) if change else world.drain())
    assert world.rows.read_text() == "1\n"


@story()
async def test_an_update_is_still_rolled_back_after_such_a_write(world):
    world.write_at_stop()
    await world.fail_update(drop_volume)
    assert world.rows.read_text() == "1\n"


@story()
async def test_an_image_without_the_volume_gets_no_unwritten_one(world):
    await world.edit(drop_volume)
    assert not world.store.tasks.get(world.programs(world.db)[0].task.id).status.container.kept_volumes


@story()
async def test_the_rollback_of_a_failed_renewal_returns_to_the_files(world):
    await world.write()
    former = world.rows
    failure = await world.fail_update(force, before_end=lambda: world.rows.write_text("2\n"), renews_volumes=True)
    [other] = set(world.volumes) - {former.parts[-3]}
    assert (world.rows, former.read_text(), f"stay in volume {other}" in failure) == (former, "1\n", True)
    await world.drain()
    assert world.rows.read_text() == "1\n"
    await world.edit(force, renews_volumes=True)
    assert not world.rows.exists()


@story()
async def test_only_the_rollback_of_the_renewal_undoes_it(world):
    await world.write()
    await world.edit(force, renews_volumes=True)
    await world.write("2\n")
    for rows in ("1\n", "2\n"):
        await world.do(services.roll_back_service, world.db)
        assert world.rows.read_text() == rows
    assert "volume" not in await world.fail_update(new_image)
    assert world.rows.read_text() == "2\n"


@pytest.mark.parametrize("way", ["by hand", "of a stack", "after a failure"])
@story()
async def test_a_rollback_returns_to_a_volume_that_was_given_up(world, way):
    await world.write()
    world.promises.started = world.promises.programs.append
    former, home = world.rows, world.home
    if way == "after a failure":
        await world.fail_update(give_up)
    else:
        await world.edit(give_up)
        await world.drain()
        await world.set_availability(home.id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)
    if way == "by hand":
        await world.do(services.roll_back_service, world.db)
    elif way == "of a stack":
        await world.edit(force)
        await world.edit(take_back, intent=Intent.STACK_ROLLBACK)
    assert (world.rows, former.read_text()) == (former, "1\n")
    await world.drain()
    assert world.rows.read_text() == "1\n"


@pytest.mark.parametrize("is_removed", [False, True])
@story()
async def test_a_given_up_volume_returns_neither_with_an_update_nor_once_it_is_removed(world, is_removed):
    await world.write()
    world.promises.started = world.promises.programs.append
    former, home, [name] = world.rows, world.home, world.volumes
    await world.edit(give_up)
    if is_removed:
        await home.volumes.remove(name)
        await asyncio.sleep(30)
    await (world.do(services.roll_back_service, world.db) if is_removed else world.edit(take_back))
    assert (world.rows.exists(), former.exists()) == (False, not is_removed)


@story()
async def test_a_failed_renewal_keeps_the_new_volume_if_the_former_was_removed(world):
    await world.write()
    [former], home = world.volumes, world.home

    async def remove():
        await until(lambda: not home.volumes.users(former))
        await home.volumes.remove(former)

    renewal = world.fail_update(force, before_end=lambda: world.rows.write_text("2\n"), renews_volumes=True)
    failure, _ = await asyncio.gather(renewal, remove())
    assert (world.rows.read_text(), "keeps the new volumes" in failure) == ("2\n", True)


@story()
async def test_a_rollback_keeps_the_new_volume_if_the_former_was_removed(world):
    await world.write()
    [former] = world.volumes
    await world.edit(force, renews_volumes=True)
    await world.write("2\n")
    rows = world.rows
    await next(one for one in world.machines if one.volumes.get(former)).volumes.remove(former)
    await asyncio.sleep(10)
    await world.do(services.roll_back_service, world.db)
    assert (world.rows, rows.read_text()) == (rows, "2\n")


@story()
async def test_a_rollback_names_the_edited_files_that_the_update_has_replaced(world):
    await world.write()
    names = iter(["db.data.replaced-1"])

    async def update_image_files(*arguments):
        return next(names, "")

    world.home.kernel.update_image_files = update_image_files
    assert "which are in volume db.data.replaced-1" in await world.fail_update(new_image)
    assert "volume" not in await world.fail_update(force)


@story()
async def test_it_waits_for_a_lost_node_unless_it_is_a_cache(world):
    await world.write()
    home, rows = world.home, world.rows
    await home.lose_power()
    await asyncio.sleep(120)
    assert not world.programs(world.db)
    home.boot()
    await asyncio.sleep(40)
    assert world.rows == rows
    await home.lose_power()
    await asyncio.sleep(40)
    [advice] = await found(world.store, world.clock.now(), "volume-unprotected")
    assert "flota service update --lost-after 15s db" in str(advice.fix)
    await world.edit(lambda spec: setattr(spec.lost_after.duration, "seconds", 15))
    assert not await found(world.store, world.clock.now(), "volume-unprotected")
    assert world.home is not home
    assert (world.rows.exists(), rows.exists()) == (False, True)
    assert world.rows.parts[-3] != rows.parts[-3]


@story("source=data,copies=2,every=2s,on-loss=copy,lease=5s")
async def test_it_fails_over_with_the_copies_of_its_service(world):
    await world.write()
    await asyncio.sleep(20)
    await (home := world.home).lose_power()
    await asyncio.sleep(60)
    assert world.home is not home
    assert world.rows.read_text() == "1\n"


@story()
async def test_a_renewal_starts_empty_once_and_keeps_the_former_volume(world):
    await world.write()
    former = world.rows
    await world.edit(force, renews_volumes=True)
    assert (world.rows.exists(), former.exists()) == (False, True)
    await world.write("2\n")
    await world.edit(force)
    await world.drain()
    assert (world.rows.read_text(), former.read_text()) == ("2\n", "1\n")


@story()
async def test_a_named_volume_receives_the_files_and_moves_also_after_a_rollback(world):
    await world.write()
    world.promises.started = world.promises.programs.append
    await world.edit(lambda spec: spec.task.container.mounts.append(parse_mount("source=rows,target=/data")))
    assert (world.rows.parts[-3], world.rows.read_text()) == ("rows", "1\n")
    assert not world.store.services.get(world.db).implicit_volumes
    await world.write("2\n")
    await world.roll_back(world.db)
    await asyncio.sleep(30)
    await world.drain()
    assert (world.rows.parts[-3], world.rows.read_text()) == ("rows", "2\n")


@pytest.mark.parametrize("stored", ["inherited", "stopped"])
@on_virtual_time
async def test_a_directory_of_0_11_0_becomes_a_volume_without_a_restart(stored):
    async with World(1).alive(0) as world:
        world.db = await upgrade_from(world, stored)
        await set_swarm(world)
        await asyncio.sleep(30)
        if stored == "stopped":
            assert not world.volumes
            await world.edit(lambda spec: setattr(spec, "stopped", False))
        assert (len(world.volumes), len(world.runs(world.db))) == (1, 1)
        await world.drain()
        assert world.rows.read_text() == "1"


@story()
async def test_the_record_outlasts_the_tasks(world):
    await world.write()
    rows = world.rows
    await world.edit(lambda spec: setattr(spec, "stopped", True))
    await world.store.update(lambda tx: [tx.remove(task) for task in list(tx.tasks)])
    await asyncio.sleep(5)
    await world.edit(lambda spec: setattr(spec, "stopped", False))
    assert (world.rows, rows.read_text()) == (rows, "1\n")


def second_replica(spec):
    spec.replicated.replicas = 2


async def empty_the_spool(world):
    await world.write()
    world.rows.unlink()
    await asyncio.sleep(15)


@story()
async def test_a_second_replica_is_refused_only_while_a_file_is_there(world):
    await empty_the_spool(world)
    await world.write()
    with pytest.raises(FilesAtRisk):
        await world.edit(second_replica)
    await empty_the_spool(world)
    await world.edit(second_replica)
    assert len(world.programs(world.db)) == 2


@story()
async def test_an_emptied_volume_waits_for_its_node_until_an_update(world):
    await empty_the_spool(world)
    home = world.home
    for _ in range(2):
        await home.lose_power()
        await asyncio.sleep(120)
        assert not world.programs(world.db)
        home.boot()
        await asyncio.sleep(40)
    await world.edit(new_image)
    await home.lose_power()
    await asyncio.sleep(60)
    assert world.home is not home


@pytest.mark.parametrize("is_updated", [False, True])
@story("source=data,copies=2,every=2s,on-loss=copy,lease=5s")
async def test_the_copies_of_a_spool_continue(world, is_updated):
    await world.write("sent")
    await asyncio.sleep(20)
    await empty_the_spool(world)
    if is_updated:
        await world.edit(new_image)
    await world.write("waiting")
    await asyncio.sleep(20)
    await (home := world.home).lose_power()
    await asyncio.sleep(60)
    assert (world.home is not home, world.rows.read_text()) == (True, "waiting")


@story()
async def test_a_spool_that_was_free_for_a_while_moves_with_its_later_files(world):
    await empty_the_spool(world)
    await world.drain()
    await world.edit(new_image)
    await world.write("waiting")
    await world.drain()
    assert world.rows.read_text() == "waiting"
