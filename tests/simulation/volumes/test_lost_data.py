"""Single-event scenarios from "Lost and swapped data" in docs/reference/volumes.md."""

import asyncio
import re
import shutil
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.backup_syntax import parse_backup
from flota.v1.backups_pb2 import RestoreVolumeRequest
from flota.v1.stack_pb2 import Stack, StackBatch, StackRun
from flota.worker.volumes.backups import swap
from tests.simulation.orchestration.homes import errors, machines
from tests.simulation.scenes import in_scene
from tests.simulation.volumes.disasters import BackupWorld
from tests.simulation.volumes.stories import begin_move
from tests.unit.manager.problems.support import found


def with_database(mount="", **plan):
    """Pass the test a swarm, and the machine on which the service `db` has run long enough for backups and copies."""

    @asynccontextmanager
    async def scene():
        async with BackupWorld(1).alive(3) as world:
            await world.deploy_database("db", mount, **plan)
            await asyncio.sleep(30)
            yield world, world.home_of("db")
            await asyncio.sleep(1)

    return in_scene(scene, provided=2)


async def state(world, name="db"):
    """Wait a while, then return "runs" or why the service's task does not run."""
    await asyncio.sleep(15)
    return "runs" if world.runs_now(name) else errors(world, world.service_id(name))


async def codes(world):
    problems = await found(world.store, world.clock.now())
    return {one.code for one in problems if one.code.startswith("volume-") and one.code != "volume-unprotected"}


def rows(machine, name="db"):
    return (machine.volumes.mountpoint(name) / "rows").read_text().split()


def other_than(world, machine):
    return next(one for one in world.machines if one is not machine)


async def lose_everything(world, machine):
    await world.remove_node(machine)
    await world.remove_service("db")


@pytest.mark.parametrize("path", ["volumes", "volumes/db/_data"])
@pytest.mark.parametrize("is_older", [False, True])
@with_database("copies=2,every=5s")
async def test_nothing_uses_swapped_storage_until_the_right_one_is_back(world, machine, path, is_older):
    image = machine.image_of(path) if is_older else None
    await asyncio.sleep(25)
    right = await machine.swap(path, image)
    assert "waits for volume db" in await state(world)
    assert ("volume-lost" if path == "volumes" and not is_older else "volume-storage-changed") in await codes(world)
    backups, [home] = list(world.restic.kept["db"]), world.store.volume_homes
    assert await begin_move(world, "db", other_than(world, machine).id)
    await asyncio.sleep(45)
    assert world.restic.kept["db"] == backups
    assert [one.copies for one in world.store.volume_homes] == [home.copies]
    await machine.swap(path, right)
    assert await state(world) == "runs"


@pytest.mark.parametrize("path", ["volumes", "volumes/db/_data"])
@with_database("copies=2,every=5s", plan="")
async def test_no_task_starts_on_a_state_that_is_older_than_its_copy(world, machine, path):
    image = machine.image_of(path)
    await asyncio.sleep(15)
    await machine.swap(path, image)
    assert "waits for volume db" in await state(world)
    await world.run_command("flota volume promote db")
    assert await state(world) == "runs"


@with_database("copies=2,every=5s")
async def test_accepted_storage_replaces_neither_the_copy_nor_the_backups(world, machine):
    await machine.swap("volumes/db/_data")
    await asyncio.sleep(10)
    backups, holder = list(world.restic.kept["db"]), world.store.nodes.by("volume", "db.copy")[0]
    copied = rows(world.machine(holder.id), "db.copy")
    await world.run_command(f"flota volume create --accept --node {machine.hostname} db")
    assert await state(world) == "runs"
    await asyncio.sleep(90)
    assert world.restic.kept["db"][: len(backups)] == backups
    assert len(world.restic.kept["db"]) > len(backups)
    assert rows(world.machine(holder.id), "db.diverged-1") == copied
    assert await codes(world) == {"volume-state-kept"}


@with_database()
async def test_accept_changes_nothing_while_the_home_has_the_data(world, machine):
    [home] = world.store.volume_homes
    await world.run_command(f"flota volume create --accept --node {machine.hostname} db")
    refusal = await world.run_command(f"flota volume create --accept --node {other_than(world, machine).hostname} db")
    assert f"volume db is on {machine.hostname}" in str(refusal)
    await asyncio.sleep(5)
    assert [one.lineage.created_at for one in world.store.volume_homes] == [home.lineage.created_at]


@with_database()
async def test_accept_takes_effect_before_the_node_has_noticed_the_new_storage(world, machine):
    await world.remove_service("db")
    data = machine.volumes.mountpoint("db")
    former = data.rename(machine.disk / "former")
    data.mkdir()
    (former / "rows").rename(data / "rows")
    await world.run_command(f"flota volume create --accept --node {machine.hostname} db")
    await world.deploy_database("db")
    assert await state(world) == "runs"


@pytest.mark.parametrize("has_home", [False, True])
@with_database()
async def test_each_node_of_a_global_service_can_accept_its_swapped_directory(world, machine, has_home):
    name = "db" if has_home else "logs"
    spec = world.spec("agent", None)
    spec.task.container.mounts.append(parse_mount(f"source={name},target=/data"))
    with patch.object(world.promises, "started"):
        await world.create(spec)
        await asyncio.sleep(15)
        others = [one for one in world.machines if one is not machine]
        for other in others:
            await other.swap(f"volumes/{name}/_data")
        await asyncio.sleep(15)
        assert "volume-storage-changed" in await codes(world)
        for other in others:
            await world.run_command(f"flota volume create --accept --node {other.hostname} {name}")
        await asyncio.sleep(15)
        assert not await codes(world)
        assert [home.node_id for home in world.store.volume_homes] == [machine.id]


@pytest.mark.parametrize(("lost", "option"), [(["db", "wal"], " --set"), (["db"], "")])
@with_database()
async def test_volumes_that_were_lost_together_are_to_be_restored_as_a_set(world, machine, lost, option):
    def add_volume(spec):
        spec.task.container.mounts.append(parse_mount("source=wal,target=/wal"))
        spec.backups[0].path = "/data"
        spec.backups.append(parse_backup("to=nas,path=/wal,schedule=@every 20s"))

    with patch.object(world.promises, "started"):
        await world.update(world.service_id("db"), add_volume)
        await asyncio.sleep(30)
        await machine.lose_power()
        for name in lost:
            shutil.rmtree(machine.volumes.directory / name)
        machine.boot()
        assert f"`flota volume backup restore --from nas{option} db`" in await state(world)


@with_database("copies=2,every=5s", plan="")
async def test_a_disk_that_is_missing_while_no_service_names_its_volume_is_no_removal(world, machine):
    await world.remove_service("db")
    await machine.swap("volumes")
    await asyncio.sleep(10)
    await world.deploy_database("db", plan="")
    assert "that node has lost it" in await state(world)


@with_database()
async def test_a_waiting_task_names_the_newest_backup(world, machine):
    await asyncio.sleep(45)
    await lose_everything(world, machine)
    await world.deploy_database("db")
    await state(world)
    [search] = (search for task in world.tasks(world.service_id("db")) for search in task.backup_searches)
    oldest, *_, newest = (int(backup.time.timestamp()) for backup in world.restic.kept["db"])
    assert oldest < search.time.seconds == newest


@with_database()
async def test_a_first_task_waits_for_the_target_and_then_for_a_restore(world, machine):
    await lose_everything(world, machine)
    world.restic.is_reachable = False
    await world.deploy_database("db")
    assert "cannot check whether it has a backup" in await state(world)
    assert await codes(world) == {"volume-backup-unknown"}
    world.restic.is_reachable = True
    assert "restore a backup with `flota volume backup restore --from nas" in await state(world)
    assert await codes(world) == {"volume-only-backup-left"}
    saved, [wait] = world.restic.kept["db"][-1].rows, world.waits("db")
    await world.run_command(wait.remedies[0][1])
    assert await state(world) == "runs"
    assert rows(world.home_of("db"))[: len(saved)] == saved


@with_database("copies=2,every=5s")
async def test_a_new_volume_and_a_restart_raise_no_alarm(world, machine):
    await world.deploy_database("new")
    assert (await state(world, "new"), await codes(world)) == ("runs", set())
    world.restic.is_reachable = False
    await world.remove_service("db")
    await world.deploy_database("db", "copies=2,every=5s")
    assert (await state(world), await codes(world)) == ("runs", set())


@with_database()
async def test_a_mount_point_without_the_other_backups_is_not_searched(world, machine):
    world.restic.kept.clear()
    await world.deploy_database("new")
    assert "the earlier backups are missing from /nas" in await state(world, "new")


@with_database()
async def test_an_empty_volume_of_a_reader_does_not_end_the_wait(world, machine):
    await lose_everything(world, machine)
    await world.deploy_database("reader", "readonly", plan="", source="db")
    assert await state(world, "reader") == "runs"
    await world.deploy_database("db")
    assert "only a backup of" in await state(world)


@pytest.mark.parametrize("is_abandoned", [False, True])
@with_database()
async def test_the_printed_restore_replaces_the_empty_volume_of_a_global_reader(world, machine, is_abandoned):
    await lose_everything(world, machine)
    spec = world.spec("reader", None)
    spec.task.container.mounts.append(parse_mount("source=db,target=/data,readonly"))
    await world.create(spec)
    await asyncio.sleep(15)
    await world.deploy_database("db")
    assert "only a backup of" in await state(world)
    if is_abandoned:
        with patch.object(swap, "_check", side_effect=FailedPrecondition("a container uses it")):
            assert "abandoned" in str(await world.run_command(world.waits("db")[0].remedies[0][1]))
        assert "only a backup of" in await state(world)
    await world.run_command(world.waits("db")[0].remedies[0][1])
    assert await state(world) == "runs"
    assert rows(world.home_of("db"))[: len(world.restic.kept["db"][0].rows)] == world.restic.kept["db"][0].rows


@with_database()
async def test_a_volume_that_was_restored_before_needs_no_backup_id(world, machine):
    for _ in range(2):
        await world.remove_node(world.home_of("db"))
        assert "that node was removed" in await state(world)
        newest = world.restic.kept["db"][-1]
        await world.on_the_leader(
            world.backups.RestoreVolume(RestoreVolumeRequest(location={"volume": "db"}, name="db"), None)
        )
        world.promises.permit("db")
        await asyncio.sleep(60)
        assert rows(world.home_of("db"))[: len(newest.rows)] == newest.rows
        assert world.restic.kept["db"][-1] is not newest


@with_database()
async def test_retention_continues_across_a_restore_and_a_move_but_not_across_accepted_storage(world, machine):
    await world.remove_node(machine)
    await world.run_command("flota volume backup restore db")
    before, home = list(world.restic.kept["db"]), world.home_of("db")
    assert not await begin_move(world, "db", next(one.id for one in world.store.nodes if one.id != home.id))
    await asyncio.sleep(90)
    assert len(world.restic.kept["db"]) == 2
    assert not any(one in before for one in world.restic.kept["db"])

    home = world.home_of("db")
    earlier = home.image_of("volumes/db/_data")
    await asyncio.sleep(25)
    await home.swap("volumes/db/_data", earlier)
    await asyncio.sleep(10)
    await world.run_command(f"flota volume create --accept --node {home.hostname} db")
    await asyncio.sleep(90)
    assert not any(tag.startswith("continues=") for tag in world.restic.kept["db"][-1].tags)


@with_database()
async def test_an_init_job_waits_for_the_backup_of_a_service_that_its_deploy_has_yet_to_create(world, machine):
    pending = world.store.services.by_name("db").spec
    await lose_everything(world, machine)
    batch = StackBatch(id="batch", run_id="run", changes=[{"kind": "service", "name": "db", "service": pending}])
    run = StackRun(id="run", stack="shop", batch_ids=["batch"], pending_services=["db"])
    await world.store.update(
        lambda tx: [tx.create(one) for one in (batch, run, Stack(id="s", name="shop", run_id="run"))]
    )
    spec = world.spec("init")
    spec.annotations.labels[STACK] = "shop"
    spec.task.container.mounts.append(parse_mount("source=db,target=/data"))
    await world.create(spec)
    assert "only a backup of" in await state(world, "init")


@pytest.mark.parametrize("consent", ["rm", "create", "on-loss"])
@with_database()
async def test_a_user_can_accept_an_empty_volume(world, machine, consent):
    if consent == "rm":
        await world.remove_service("db")
        await machine.volumes.remove("db")
    else:
        await lose_everything(world, machine)
    if consent == "create":
        await world.run_command(f"flota volume create --node {other_than(world, machine).hostname} db")
    world.promises.permit("db")
    service_id = await world.deploy_database("db", "on-loss=empty" * (consent == "on-loss"))
    assert await state(world) == "runs"
    assert len(world.tasks(service_id)) == 1


@with_database("on-loss=empty", plan="")
async def test_a_cache_starts_on_storage_that_was_replaced(world, machine):
    world.promises.permit("db")
    await machine.swap("volumes/db/_data")
    assert await state(world) == "runs"


@with_database(plan="")
async def test_a_new_swarm_takes_the_directory_that_has_files(world, machine):
    await world.remove_service("db")
    for other in (one for one in world.machines if one is not machine):
        await world.run_command(f"flota volume create --node {other.hostname} db")
    await world.forget_homes("db")
    await world.deploy(world.spec("load", 3, on=machine))
    service_id = await world.deploy_database("db", plan="")
    await asyncio.sleep(10)
    assert machines(world, service_id) == [machine]


@with_database("copies=2,every=5s", plan="")
async def test_a_volume_that_has_moved_gets_copies_in_a_new_swarm(world, machine):
    assert not await begin_move(world, "db", other_than(world, machine).id)
    await asyncio.sleep(30)
    await world.remove_service("db")
    await world.forget_homes("db")
    await world.deploy_database("db", "copies=2,every=5s", plan="")
    await asyncio.sleep(30)
    [home] = world.store.volume_homes
    assert home.copies
    assert not home.copy_trouble


@with_database("copies=2,every=5s", plan="")
async def test_a_copy_whose_storage_is_gone_is_not_promoted(world, machine):
    await world.remove_node(machine)
    [holder] = world.store.nodes.by("volume", "db.copy")
    await world.machine(holder.id).swap("volumes/db.copy/_data")
    await asyncio.sleep(10)
    assert "the storage of the copy of volume db is not mounted" in str(
        await world.run_command("flota volume promote db")
    )


@with_database()
async def test_a_restored_volume_that_is_removed_before_its_first_use_leaves_no_home(world, machine):
    await lose_everything(world, machine)
    await world.run_command("flota volume backup restore db")
    await world.home_of("db").volumes.remove("db")
    await asyncio.sleep(5)
    assert not list(world.store.volume_homes)


@pytest.mark.parametrize("remedy", ["restore", "--accept"])
@with_database()
async def test_each_printed_command_ends_the_wait_for_a_removed_node(world, machine, remedy):
    await world.remove_node(machine)
    assert "that node was removed" in await state(world)
    [command] = (one.command for one in world.waits("db")[0].remedies if remedy in one.command)
    await world.run_command(command)
    assert await state(world) == "runs"


@pytest.mark.parametrize("is_swapped", [False, True])
@with_database("copies=2,every=5s")
async def test_a_restore_in_place_is_not_mistaken_for_swapped_storage(world, machine, is_swapped):
    if is_swapped:
        await machine.swap("volumes/db/_data")
        await asyncio.sleep(10)
    assert not isinstance(await world.run_command("flota volume backup restore --in-place db"), Exception)
    assert await state(world) == "runs"
    await asyncio.sleep(20)
    assert await codes(world) == {"volume-state-kept"}


@asynccontextmanager
async def five_nodes():
    async with BackupWorld(1).alive(5) as world:
        yield (world,)


@in_scene(five_nodes, provided=1)
async def test_the_printed_remedies_start_two_lost_members_on_different_nodes(world):
    names = ["kv1", "kv2", "kv3"]
    for name in names:
        spec = world.spec(name)
        spec.ClearField("endpoint")
        spec.task.container.mounts.append(parse_mount(f"source={name},target=/data,on-loss=wait"))
        spec.task.placement.constraints.extend(f"service.{other}==other-node" for other in names if other != name)
        await world.create(spec)
    await asyncio.sleep(15)
    for name in ("kv3", "kv2"):
        await world.remove_node(world.home_of(name))
        await asyncio.sleep(15)
    for printed in [errors(world, world.service_id(name)) for name in ("kv2", "kv3")]:
        [command] = re.findall("start empty with `(.*?)`", printed)
        assert not isinstance(await world.run_command(command), Exception)
    assert [await state(world, name) for name in names] == ["runs"] * 3
    assert len({world.home_of(name) for name in names}) == 3
