"""A task of release 0.11.0, or one of several replicas, has the files of its image's VOLUME in its own directory.

The workers choose real directories. They cannot rename one, as if their volumes were on another disk, so the files stay
there until the next task's volume receives a copy. volumes/test_implicit.py has the rename, and the implicit volumes.
"""

import asyncio
import copy
import shutil
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from flota.manager.findings import data, nodes
from flota.manager.homes.placement.image_volumes import bindings
from flota.specs.volumes.kept_paths import reported
from flota.v1.types_pb2 import Mount, NodeAvailability, UpdateConfig
from flota.worker.images.config import ImageConfig
from flota.worker.kept_files import choice
from flota.worker.kept_files.places import Places, holds_files, own_directory
from flota.worker.runtime.filesystem.rootfs import container_paths
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.followed import run_threads_inline
from tests.simulation.orchestration.homes import DRAIN, errors, machines
from tests.simulation.orchestration.machines import Kernel, Machine
from tests.simulation.orchestration.stored_swarms import upgrade_from
from tests.simulation.orchestration.stories import away
from tests.simulation.scenes import in_scene

ACTIVE = NodeAvailability.NODE_AVAILABILITY_ACTIVE


class KernelWithDisk(Kernel):
    """Each image has a VOLUME at /data, which is empty except in "seeded". The disk outlasts a loss of power."""

    def __init__(self, machine):
        super().__init__(machine)
        self.image = ImageConfig(volumes=("/data",))
        self._disk = machine.world.folder / machine.id
        self.places = Places(self._disk / "tasks", self._disk / "volumes")

    async def provide(self, reference, credentials=None, service_id=""):
        return await super().provide(self._world.tags.get(reference, reference))

    async def create(self, container):
        paths = container_paths(self._disk / "run", self.places.states, self._disk, container.id)
        (paths.rootfs / "data").mkdir(parents=True, exist_ok=True)
        if container.task.spec.container.image == "seeded":
            (paths.rootfs / "data/code").write_text("1")
        choice.choose(container, paths, self.places)
        for directory in container.image_volumes.kept.values():
            self.places.data(directory).mkdir(parents=True, exist_ok=True)
        await super().create(container)

    async def remove(self, container_id, *, keep_log=False, keep_files=False):
        await super().remove(container_id, keep_log=keep_log)
        if not keep_log:
            shutil.rmtree(self.places.states / container_id, ignore_errors=True)

    def holds_files(self, directory):
        return holds_files(self.places.data(directory))

    async def save_volume(self, directory, name, labels, *, is_held):
        if self.holds_files(directory):
            self.places.data(directory).rename(self._disk / name)
        return (self._disk / name).exists()

    async def fill_volume(self, volume, directory):
        if (source := self.places.data(directory)).exists():
            shutil.copytree(source, self.places.data(volume), dirs_exist_ok=True)


class MachineWithDisk(Machine):
    kernel_kind = KernelWithDisk


class Swarm(FaultySwarm):
    machine_kind = MachineWithDisk
    folder: Path
    tags: dict[str, str]
    db: str

    @property
    def home(self):
        [machine] = machines(self, self.db)
        return machine

    @property
    def rows(self) -> Path:
        [program] = self.programs(self.db)
        directory = reported(self.store.tasks.get(program.task.id).status.container)["/data"]
        return program.machine.kernel.places.data(directory) / "rows"

    @property
    def with_rows(self):
        [machine] = [one for one in self.machines if any(one.kernel.places.states.glob("**/rows"))]
        return machine

    @property
    def saved(self) -> list[str]:
        return [file.read_text() for file in self.folder.glob("*/*.saved-*/rows")]

    async def write(self) -> None:
        self.rows.write_text("1")
        await asyncio.sleep(1)

    async def edit(self, change, seconds: float = 30) -> None:
        await self.update(self.db, change)
        await asyncio.sleep(seconds)

    async def crash(self) -> None:
        [program] = self.programs(self.db)
        program.machine.kernel.end(program.task.id, 1)
        await asyncio.sleep(60)

    async def set_cluster(self, change) -> None:
        def write(tx):
            cluster = type(tx.cluster).FromString(tx.cluster.SerializeToString())
            change(cluster)
            tx.update(cluster)

        await self.store.update(write)


def story(stored=""):
    """Begin with that state of release 0.11.0, or else with a new service."""

    @asynccontextmanager
    async def scene():
        run_threads_inline()
        with TemporaryDirectory() as folder:
            world = Swarm(1)
            world.folder, world.tags = Path(folder), {}
            async with world.alive(0 if stored else 3):
                await world.set_cluster(
                    lambda cluster: setattr(cluster.spec.orchestration, "task_history_retention_limit", 1)
                )
                world.db = await (upgrade_from(world, stored) if stored else world.deploy(world.spec("db")))
                yield (world,)

    return in_scene(scene, provided=1)


def force(spec):
    spec.task.force_update += 1


def start(spec):
    spec.stopped = False


def new_image(spec):
    spec.task.container.image = "app:2"


def start_first(spec):
    spec.update.order = spec.rollback.order = UpdateConfig.ORDER_START_FIRST


def unnamed(spec):
    spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, target="/data")


def own_lost_after(spec):
    spec.lost_after.duration.seconds = 15


def replicas(count):
    return lambda spec: setattr(spec.replicated, "replicas", count)


@story("inherited")
async def test_the_next_task_takes_the_directory_over(world):
    directory = world.rows
    await world.crash()
    rows = world.rows
    assert rows.is_relative_to(world.home.kernel.places.volumes)
    for _ in range(2):
        await world.crash()
    await world.edit(force)
    await world.edit(lambda spec: setattr(spec, "stopped", True))
    await world.edit(start)
    await world.edit(replicas(0))
    assert not world.programs(world.db)
    await world.edit(replicas(1))
    assert (world.rows, rows.read_text()) == (rows, "1")
    assert len(world.tasks(world.db)) <= 3 < len(world.runs(world.db))
    await world.remove(world.db)
    await asyncio.sleep(30)
    assert not directory.exists()


@story("stopped")
async def test_a_stopped_service_gets_its_files_at_the_next_start(world):
    await asyncio.sleep(600)
    await world.edit(start)
    assert world.rows.is_relative_to(world.home.kernel.places.volumes)
    assert world.rows.read_text() == "1"


@story()
async def test_the_replica_that_a_scale_down_leaves_keeps_its_directory(world):
    world.db = await world.deploy(world.spec("several", 3))
    await world.edit(replicas(1))
    await world.write()
    assert world.rows.is_relative_to(world.home.kernel.places.states)
    await world.crash()
    assert world.rows.exists()


@pytest.mark.parametrize("order", [lambda spec: None, start_first])
@story("empty")
async def test_a_drain_leaves_the_task_running_with_its_files(world, order):
    await world.edit(order)
    await world.write()
    home = world.home
    await world.set_availability(home.id, DRAIN)
    await asyncio.sleep(120)
    assert len(world.runs(world.db)) == 1
    assert world.home is home
    assert "waits for its image's VOLUME /data on" in errors(world, world.db)
    await world.set_availability(home.id, ACTIVE)
    await asyncio.sleep(60)
    assert (world.home, world.rows.read_text()) == (home, "1")


@story("written")
async def test_a_changed_constraint_leaves_the_files_in_use(world):
    home, [task] = world.home, world.up(world.db)
    await world.edit(lambda spec: spec.task.placement.constraints.append(f"node.id!={home.id}"), 60)
    assert {program.machine for program in world.runs(world.db)} == {home}
    spec = world.store.services.get(world.db).spec
    [finding] = data.left_behind(world.store, spec, task, world.store.nodes.get(home.id))
    assert "does not start on another node" in finding
    assert (
        f"mount a named volume there while {world.store.nodes.get(home.id).description.hostname} is active" in finding
    )


@story("written")
async def test_a_task_that_already_waits_may_start_empty_with_its_own_lost_after(world):
    home = world.home
    await world.edit(lambda spec: spec.task.placement.constraints.append(f"node.id!={home.id}"), 60)
    [waiting] = [task for task in world.store.tasks.by("service", world.db) if not task.node_id]
    # The scheduler may see the service's change before the task's.
    tx, changed = world.store.trial(), copy.deepcopy(world.store.services.get(world.db))
    own_lost_after(changed.spec)
    tx.update(changed)
    assert bindings(waiting, tx)
    await world.edit(own_lost_after, 60)
    elsewhere = [task for task in world.store.tasks.by("service", world.db) if task.node_id != home.id]
    assert [task.inherited_volumes.may_start_empty for task in elsewhere] == [True]


@story("written")
async def test_it_waits_for_its_node_in_spite_of_the_swarms_lost_after(world):
    await world.set_cluster(lambda cluster: setattr(cluster.spec.lost_after.duration, "seconds", 5))
    home = world.home
    await home.lose_power()
    await asyncio.sleep(300)
    assert not world.programs(world.db)
    home.boot()
    await asyncio.sleep(60)
    assert (world.home, world.rows.read_text()) == (home, "1")


@story("written")
async def test_only_its_own_lost_after_lets_it_start_empty(world):
    home, rows = world.home, world.rows
    await home.lose_power()
    await asyncio.sleep(60)
    await world.edit(own_lost_after)
    assert world.home is not home
    assert not world.rows.exists()
    home.boot()
    await asyncio.sleep(60)
    assert rows.exists()


@pytest.mark.parametrize("was_written", [False, True])
@story("empty")
async def test_it_fails_over_without_files(world, was_written):
    if was_written:
        await world.write()
        world.rows.unlink()
        await asyncio.sleep(15)
    home = world.home
    await home.lose_power()
    await asyncio.sleep(60)
    assert world.home is not home


@story("written")
async def test_a_cache_with_an_unnamed_volume_fails_over_and_does_not_return(world):
    await world.edit(unnamed)
    home = world.home
    await away(60, home)
    await asyncio.sleep(30)
    assert world.home is not home


@pytest.mark.parametrize("change", [new_image, force])
@pytest.mark.parametrize("is_written", [True, False])
@story("empty")
async def test_another_image_takes_the_files_over(world, change, is_written):
    """The leader cannot know of a tag that has moved, or of a write that is under way."""
    world.tags["app:1"] = "app:3"
    if is_written:
        world.rows.write_text("1")
    await world.edit(change, 60)
    assert (len(world.runs(world.db)), world.rows.exists()) == (2, is_written)


@pytest.mark.parametrize("is_written", [True, False])
@story("empty")
async def test_the_node_rejects_an_update_that_cannot_take_files_over(world, is_written):
    """The leader cannot know of a write that is under way."""
    home, rows = world.home, world.rows
    for other in world.machines:
        if other is not home:
            await world.set_availability(other.id, DRAIN)
    if is_written:
        rows.write_text("1")
    await world.edit(lambda spec: (force(spec), start_first(spec)), 60)
    assert (world.rows == rows) == is_written
    assert (len(world.runs(world.db)) == 1) == is_written


@story()
async def test_a_rollback_takes_the_files_over_from_another_image(world):
    await world.edit(start_first)
    await world.edit(new_image)
    await world.write()
    rows = world.rows
    await world.roll_back(world.db)
    await asyncio.sleep(30)
    assert world.rows == rows
    *_, before, after = world.runs(world.db)
    assert after.task.spec.container.image == "app:1"
    assert before.ended <= after.started
    assert not world.saved


@story("written")
async def test_a_named_volume_receives_the_files_and_a_rollback_goes_on_with_it(world):
    home = world.home

    def mount(spec):
        new_image(spec)
        spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source="rows", target="/data")

    await world.edit(mount)
    assert world.rows == home.kernel.places.volumes / "rows/_data/rows"
    world.rows.write_text("2")
    await world.roll_back(world.db)
    await asyncio.sleep(30)
    await world.crash()
    assert world.rows.read_text() == "2"
    await world.set_availability(home.id, DRAIN)
    await asyncio.sleep(60)
    assert world.home is home
    assert world.rows.read_text() == "2"


@story("stopped")
async def test_a_directory_that_is_gone_is_not_replaced_by_an_empty_one(world):
    shutil.rmtree(world.with_rows.kernel.places.states)
    await world.edit(start)
    assert "no longer has the files" in errors(world, world.db)
    assert not world.programs(world.db)
    await world.edit(own_lost_after, 300)
    assert world.programs(world.db)


@story()
async def test_a_task_that_was_created_before_its_predecessor_started_takes_the_files_over(world):
    for machine in world.machines:
        machine.pull = (20, 20)
    world.db = await world.deploy(world.spec("late"))
    await world.edit(lambda spec: (force(spec), spec.task.placement.constraints.append("node.labels.disk==ssd")))
    await world.write()
    rows = world.rows
    await world.change_node(world.home.id, lambda node: node.spec.annotations.labels.update(disk="ssd"))
    await asyncio.sleep(60)
    assert len(world.runs(world.db)) == 2
    assert world.rows == rows


@pytest.mark.parametrize("is_written", [True, False])
@story("empty")
async def test_the_removal_of_a_node_names_the_files_that_stay_on_it(world, is_written):
    if is_written:
        await world.write()
    findings = await nodes.of_removal(world.store, world.store.nodes.get(world.home.id), [])
    assert ["VOLUME /data stay on" in finding for finding in findings] == [True] * is_written


async def write_beside_the_images_files(world):
    await world.edit(lambda spec: setattr(spec.task.container, "image", "seeded"))
    for program in world.programs(world.db):
        (data := program.machine.kernel.places.data(own_directory("/data", program.task.id, 0))).mkdir(parents=True)
        (data / "rows").write_text("1")


@pytest.mark.parametrize(
    ("change", "is_saved"),
    [
        (force, True),
        (new_image, True),
        (lambda spec: (force(spec), start_first(spec)), True),
        (replicas(0), True),
        (lambda spec: setattr(spec, "stopped", True), True),
        (unnamed, False),
    ],
)
@story("seeded")
async def test_writes_beside_the_images_files_are_saved_unless_they_are_disposable(world, change, is_saved):
    await world.edit(change)
    assert world.saved == ["1"] * is_saved


@story("seeded")
async def test_writes_beside_the_images_files_are_saved_after_a_loss_of_power(world):
    home = world.home
    await home.lose_power()
    await asyncio.sleep(60)
    assert world.home is not home
    home.boot()
    await asyncio.sleep(60)
    assert world.saved == ["1"]


@story()
async def test_a_task_that_a_leader_before_0_11_0_has_left_is_saved_too(world):
    with patch("flota.manager.homes.placement.image_volumes.is_covered", return_value=False):
        await write_beside_the_images_files(world)
        world.stop_leader()
    world.start_leader()
    await asyncio.sleep(5)
    await world.edit(lambda spec: setattr(spec, "stopped", True))
    assert world.saved == ["1"]


@story()
async def test_nothing_is_saved_of_several_replicas(world):
    await world.edit(replicas(2))
    await write_beside_the_images_files(world)
    await world.edit(force)
    await asyncio.sleep(30)
    assert not world.saved


@story("reduced")
async def test_a_rollback_to_several_replicas_saves_the_files_of_the_single_one(world):
    await world.roll_back(world.db)
    await asyncio.sleep(60)
    assert (len(world.programs(world.db)), world.saved) == (3, ["1"])


@story("seeded")
async def test_nothing_is_saved_of_a_removed_service(world):
    await world.remove(world.db)
    await asyncio.sleep(30)
    assert not world.saved


@pytest.mark.parametrize("change", [force, unnamed])
@story("stopped")
async def test_a_node_that_leaves_saves_a_stopped_services_files_unless_they_are_disposable(world, change):
    home = world.with_rows
    await world.edit(change)
    if change is unnamed:
        # The node learns of the mount only from a task.
        await world.edit(lambda spec: (start(spec), spec.task.placement.constraints.append(f"node.id=={home.id}")))
        await world.edit(lambda spec: setattr(spec, "stopped", True))
    assert not world.saved
    await home._tasks.remove_all(kill=False)
    assert world.saved == ["1"] * (change is not unnamed)
