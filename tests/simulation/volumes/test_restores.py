"""Restored machines, failed disks and stopped daemons. restores.py has the guarantees."""

import asyncio
import copy

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.specs.volumes import history
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.volume_transfers_pb2 import RetireVolumeRequest
from flota.worker.volumes import histories
from flota.worker.volumes.copy_store import Copies
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.scenes import on_virtual_time
from tests.simulation.virtual_time import run
from tests.simulation.volumes.database_scenes import rows, with_database
from tests.simulation.volumes.restore_storm import storm
from tests.simulation.volumes.restores import SnapshotWorld
from tests.simulation.volumes.stories import begin_move, deploy, until


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("choice", ["promote", "--accept"])
@with_database("copies=2,every=5s,lease=8s")
async def test_a_user_chooses_between_a_restored_home_and_the_later_state(world, home, other, choice, has_moved):
    snapshots = world.take_snapshots()
    if has_moved:
        await begin_move(world, "db", other.id)
    await asyncio.sleep(20)
    later = rows(other, "db" if has_moved else "db.copy")
    await world.restore(snapshots, [home], managers=True)
    await asyncio.sleep(15)
    [command] = (command for command in await world.choices("db") if choice in command)
    assert not isinstance(await world.run_command(command), Exception)
    await asyncio.sleep(20)
    assert world.runs_now("db")
    assert (later <= rows(world.home_of("db"))) == (choice == "promote")
    [stored] = world.store.volume_homes
    assert stored.copies
    assert not stored.later_states


@pytest.mark.parametrize("has_last_pass", [False, True])
@pytest.mark.parametrize("choice", ["promote", "--accept"])
@with_database("copies=2,every=5s,lease=8s")
async def test_a_later_copy_is_offered_although_a_move_to_its_node_had_begun(world, home, other, choice, has_last_pass):
    snapshots = world.take_snapshots()
    await asyncio.sleep(12)
    await begin_move(world, "db", other.id)
    await until(lambda: other.volumes.get("db.copy/incoming"))
    await until(lambda: other.volumes.get("db.copy/incoming").serial or not has_last_pass)
    later = rows(other, "db.copy/incoming" if has_last_pass else "db.copy")
    await other.lose_power()
    await world.restore(snapshots, [home], managers=True)
    other.boot()
    await asyncio.sleep(15)
    [command] = (command for command in await world.choices("db") if choice in command)
    assert not isinstance(await world.run_command(command), Exception)
    await asyncio.sleep(30)
    assert world.runs_now("db")
    assert later - rows(home, "db.diverged-1" if choice == "promote" else "db")
    assert later <= (rows(world.home_of("db")) if choice == "promote" else rows(other, "db.diverged-1"))


@pytest.mark.parametrize("suffix", [".copy/incoming", ""], ids=["first last pass", "first adoption"])
@on_virtual_time
async def test_volumes_are_promoted_together_although_a_move_had_finished_only_one(suffix):
    async with SnapshotWorld(1).alive(2) as world:
        names = ("db", "wal")
        await deploy(world, "db", [f"source={name},copies=2,every=5s" for name in names])
        await asyncio.sleep(8)
        snapshots, home = world.take_snapshots(), world.home_of("db")
        [other] = (machine for machine in world.machines if machine is not home)
        await asyncio.sleep(2)
        later = rows(home)
        await asyncio.sleep(8)

        def finished():
            volumes = filter(None, (other.volumes.get(name + suffix) for name in names))
            return sum(volume.serial > MOVE_SERIALS for volume in volumes)

        await begin_move(world, "db", other.id)
        await until(finished)
        await other.lose_power()
        assert finished() == 1
        await world.restore(snapshots, [home], managers=True)
        other.boot()
        await asyncio.sleep(15)
        [command] = (command for command in await world.choices("db") if "promote" in command)
        assert not isinstance(await world.run_command(command), Exception)
        assert other.volumes.get("db").serial == other.volumes.get("wal").serial
        assert later <= rows(other)


@with_database("copies=2,every=2s")
async def test_copies_go_on_after_only_the_managers_were_restored(world, home, other):
    snapshots = world.take_snapshots()
    await asyncio.sleep(60)
    await world.restore(snapshots, [], managers=True)
    written = rows(home)
    await asyncio.sleep(12)
    assert written <= rows(other, "db.copy")
    assert not await world.choices("db")


@with_database("", "schedule=@every 10s,keep-last=2")
async def test_retention_keeps_the_backups_that_a_restored_volume_lacks(world, home, other):
    snapshots = world.take_snapshots()
    await asyncio.sleep(25)
    await world.restore(snapshots, [home], managers=True)
    last = world.restic.kept["db"][-1]
    await asyncio.sleep(60)
    assert last in world.restic.kept["db"]
    assert world.restic.made["db"][world.restic.made["db"].index(last) + 1] not in world.restic.kept["db"]
    assert any(last.id[:8] in status.warning for status in world.store.backup_statuses)


@pytest.mark.parametrize("seconds_before_snapshot", [0, 28])
@on_virtual_time
async def test_retention_keeps_the_backups_that_restored_managers_lack(seconds_before_snapshot):
    async with SnapshotWorld(1).alive(1) as world:
        target = copy.deepcopy(world.store.backup_targets.get("nas"))
        target.swarm.schedule, target.swarm.keep_last = "@every 10s", 1
        await world.store.update(lambda tx: tx.update(target))
        await asyncio.sleep(seconds_before_snapshot)
        snapshots = world.take_snapshots()
        await asyncio.sleep(48 - seconds_before_snapshot)
        [[last]] = world.restic.kept.values()
        await world.restore(snapshots, [], managers=True)
        await asyncio.sleep(48)
        [kept], [made] = world.restic.kept.values(), world.restic.made.values()
        assert last in kept
        assert made[made.index(last) + 1] not in kept
        assert any(last.id[:8] in status.warning for status in world.store.backup_statuses)


@pytest.mark.parametrize("choice", ["promote", "--accept"])
@on_virtual_time
async def test_the_unapplied_sync_cycle_of_volumes_that_are_copied_together_is_kept(choice):
    async with SnapshotWorld(1).alive(2) as world:
        await deploy(world, "db", [f"source={name},copies=2,every=30s" for name in ("db", "wal")])
        await asyncio.sleep(20)
        snapshots, home = world.take_snapshots(), world.home_of("db")
        await asyncio.sleep(5)
        later = rows(home)
        await asyncio.sleep(25)
        await world.restore(snapshots, [home], managers=True)
        await asyncio.sleep(15)
        for name in ["db"] if choice == "promote" else ["db", "wal"]:
            [command] = (command for command in await world.choices(name) if choice in command)
            await world.run_command(command)
        await asyncio.sleep(45)
        assert world.runs_now("db")
        assert later <= (rows(world.home_of("db")) if choice == "promote" else world.promises.on_disks("db.diverged"))


@with_database("")
async def test_a_volume_without_a_copy_moves_off_a_read_only_disk(world, home, other):
    home.set_read_only(True)
    await begin_move(world, "db", other.id)
    await asyncio.sleep(30)
    assert rows(home) < rows(other)
    [stored] = world.store.volume_homes
    with pytest.raises(FailedPrecondition, match="read-only"):
        # A restarted worker must not report that it has retired the volume.
        await Copies(home.volumes).retire(RetireVolumeRequest(name="db", home_id=stored.id, epoch=stored.epoch - 1))
    assert not (home.volumes.directory / "db/sent").exists()
    home.set_read_only(False)
    await asyncio.sleep(10)
    assert home.volumes.get("db") is None


@with_database("copies=2,every=5s")
async def test_a_promotion_stops_the_writer_on_a_read_only_disk(world, home, other):
    home.set_read_only(True)
    await asyncio.sleep(5)
    assert "`flota volume promote db`" in str(await begin_move(world, "db", other.id))
    await world.run_command("flota volume promote db")
    await asyncio.sleep(10)
    assert [program.machine for program in world.programs(world.service_id("db"))] == [other]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_no_row_is_destroyed_or_hidden(seed):
    run(storm(seed))


@with_database("copies=2,every=5s", "schedule=@every 10s,keep-last=1")
async def test_a_later_copy_is_offered_although_the_restored_home_has_counted_past_it(world, home, other):
    def count(machine, name):
        return history.head(histories.read(machine.volumes.mountpoint(name))).count

    snapshots = world.take_snapshots()
    await asyncio.sleep(12)
    await other.lose_power()
    await world.restore(snapshots, [home], managers=True)
    await asyncio.sleep(70)
    assert count(home, "db") > count(other, "db.copy")
    other.boot()
    await asyncio.sleep(20)
    assert await world.choices("db")
