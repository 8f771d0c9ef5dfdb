"""Restored homes, remedies, prunes and kept states, each beside its opposite case. restores.py has the guarantees."""

import asyncio

import pytest

from flota.specs.syntax.mounts import parse_mount
from flota.v1.backups_pb2 import RestoreVolumeRequest
from flota.worker.volumes.transfer import journal
from tests.simulation.volumes.database_scenes import AUTOMATIC, MANUAL, must, rows, texts, with_database
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.snapshots import drop_attributes, staggered
from tests.simulation.volumes.stories import begin_move, until
from tests.unit.manager.problems.support import found


async def restore_all(world, *order):
    """Restore snapshots that were taken in this order, and return all rows that they have."""
    await world.restore(await staggered(world, order, 9), world.machines, managers=True)
    return world.promises.on_disks("db")


@pytest.mark.parametrize("is_home_newest", [True, False])
@with_database(AUTOMATIC)
async def test_a_service_starts_by_itself_on_the_newest_restored_state(world, home, other, is_home_newest):
    older, newer = (other, home) if is_home_newest else (home, other)
    surviving = await restore_all(world, older, newer, None)
    await asyncio.sleep(40)
    assert world.runs_now("db")
    assert surviving < rows(older, "db.copy") <= rows(newer)
    assert bool(await texts(world, "volume-went-back")) == is_home_newest
    assert not await texts(world, "volume-home-behind", "volume-storage-changed")


@with_database(AUTOMATIC)
async def test_a_restored_home_waits_for_an_absent_copy(world, home, other):
    await restore_all(world, other, home, None)
    await other.lose_power()
    await asyncio.sleep(90)
    assert not world.runs_now("db")
    other.boot()
    await asyncio.sleep(20)
    assert world.runs_now("db")


@with_database(AUTOMATIC)
async def test_a_restored_copy_waits_for_its_absent_home_until_a_user_promotes_it(world, home, other):
    await restore_all(world, other, home, None)
    await home.lose_power()
    await asyncio.sleep(60)
    assert not world.runs_now("db")
    await must(world, "flota volume promote db")
    await asyncio.sleep(10)
    assert world.runs_now("db")


@with_database(MANUAL)
async def test_no_older_copy_is_offered_for_a_restored_home_that_waits(world, home, other):
    surviving = await restore_all(world, other, home, None)
    await asyncio.sleep(30)
    assert not world.runs_now("db")
    [command] = await world.choices("db")
    await must(world, command)
    await asyncio.sleep(15)
    assert surviving < rows(home)


@with_database("", "schedule=@every 10s,keep-last=2")
async def test_lost_attributes_raise_no_alarm_and_the_old_copy_is_pruned(world, home, other):
    # A move is refused while a backup reads the volume.
    async with asyncio.timeout(10):
        while await begin_move(world, "db", other.id):  # noqa: ASYNC110 - the backup has no event here
            await asyncio.sleep(0.1)
    await asyncio.sleep(20)
    await drop_attributes(other)
    await asyncio.sleep(45)
    assert not await texts(world, "volume-home-behind", "volume-state-kept", "backup-warning")
    assert (await home.prune()).names == ["db.copy"]


async def leave_later_state(world, home, other, name):
    """Restore the home and the managers to the time before a move. `name` is the later state on the other machine."""
    snapshots = world.take_snapshots()
    for target in [other] if name == "db" else [other, home]:
        await begin_move(world, "db", target.id)
        await asyncio.sleep(20)
    await world.restore(snapshots, [home], managers=True)
    return rows(other, name)


@pytest.mark.parametrize("name", ["db", "db.copy"])
@pytest.mark.parametrize("choice", ["promote", "--accept"])
@with_database("lease=8s")
async def test_remedies_work_while_a_service_without_copies_runs(world, home, other, choice, name):
    later = await leave_later_state(world, home, other, name)
    await asyncio.sleep(20)
    assert world.runs_now("db")
    [command] = (command for command in await world.choices("db") if choice in command)
    await must(world, command)
    await asyncio.sleep(15)
    assert (later <= rows(world.home_of("db"))) == (choice == "promote")
    [kept] = (await world.kept_states()).values()
    world.promises.check_nothing_is_hidden("db", kept)


@pytest.mark.parametrize("name", ["db", "db.copy"])
@with_database("lease=8s")
async def test_no_prune_removes_a_later_state_of_a_removed_service(world, home, other, name):
    await leave_later_state(world, home, other, name)
    await world.remove_service("db")
    assert [list((await machine.prune()).kept) for machine in (home, other)] == [["db"], [name]]


@with_database("lease=8s")
async def test_only_the_later_state_is_offered_once_the_home_is_removed(world, home, other):
    later = await leave_later_state(world, home, other, "db.copy")
    await asyncio.sleep(20)
    await world.remove_node(home)
    await asyncio.sleep(20)
    [problem] = await found(world.store, world.clock.now(), "volume-home-behind")
    await must(world, problem.fix.rpartition(": ")[2])
    await asyncio.sleep(15)
    assert later < rows(other)


@pytest.mark.parametrize("is_awaited", [True, False])
@with_database("lease=8s")
async def test_a_prune_keeps_the_later_state_of_a_removed_home_while_a_service_waits(world, home, other, is_awaited):
    await leave_later_state(world, home, other, "db.copy")
    await asyncio.sleep(20)
    await world.remove_node(home)
    if not is_awaited:
        await world.remove_service("db")
        world.promises.note_removal(rows(other, "db.copy"))
    await asyncio.sleep(5)
    assert (await other.prune()).names == ([] if is_awaited else ["db.copy"])


@pytest.mark.parametrize("is_home_first", [True, False])
@with_database(MANUAL)
async def test_a_prune_removes_an_unused_volume_and_its_copy(world, home, other, is_home_first):
    await world.remove_service("db")
    world.promises.note_removal(rows(home))
    for machine in (home, other) if is_home_first else (other, home):
        await machine.prune()
        assert not machine.volumes.all()


@with_database(MANUAL)
async def test_a_prune_keeps_a_copy_while_its_home_is_absent(world, home, other):
    await world.remove_service("db")
    await home.lose_power()
    assert list((await other.prune()).kept) == ["db.copy"]


@with_database("copies=2,on-loss=copy")
async def test_status_says_where_a_failover_has_left_writes_until_they_are_removed(world, home, other):
    await home.lose_power()
    await asyncio.sleep(40)
    [text] = await texts(world, "volume-state-kept")
    assert "has left any writes after" in text
    assert text.endswith(f"on {home.hostname}")
    home.boot()
    await asyncio.sleep(15)
    [text] = await texts(world, "volume-state-kept")
    assert "KiB, and has what the failover of volume db has left behind" in text
    assert list((await home.prune()).kept) == ["db.diverged-1"]
    [(command, kept)] = (await world.kept_states()).items()
    assert kept - rows(other)
    world.promises.note_removal(kept)
    await must(world, command)
    await asyncio.sleep(3)
    assert not await texts(world, "volume-state-kept")


@with_database(AUTOMATIC)
async def test_a_failover_with_a_last_sync_reports_no_lost_writes(world, home, other):
    home.set_read_only(True)
    await asyncio.sleep(30)
    assert world.home_of("db") is other
    assert not await texts(world, "volume-state-kept")


@with_database("", "schedule=@every 10s,keep-last=2")
async def test_a_restore_asks_for_a_choice_only_while_two_backups_are_forked(world, home, other):
    async def restore(backup_id=""):
        request = RestoreVolumeRequest(location={"volume": "db"}, name="db", in_place=True, snapshot_id=backup_id)
        return await world.on_the_leader(world.backups.RestoreVolume(request, None))

    snapshots = world.take_snapshots()
    await asyncio.sleep(25)
    await world.restore(snapshots, [home], managers=True)
    later = world.restic.kept["db"][-1]
    await asyncio.sleep(25)
    assert f"--backup {later.id[:8]}" in str(await restore())
    await restore(later.id)
    assert set(later.rows) <= rows(home)
    assert (await home.prune()).kept
    await asyncio.sleep(25)
    assert not isinstance(await restore(), Exception)


@with_database("")
async def test_no_command_is_offered_that_a_failed_disk_would_refuse(world, home, other):
    home.fail_disk("EIO")
    await asyncio.sleep(10)
    [problem] = await found(world.store, world.clock.now(), "volume-storage-changed")
    assert "--accept" not in problem.fix


@with_database(AUTOMATIC)
async def test_a_former_home_whose_disk_returns_late_renames_its_directory(world, home, other):
    # The task ends before the disk is unmounted for its repair.
    await home.volumes.release(*home.volumes.users("db"))
    disk = await home.swap("volumes")
    await asyncio.sleep(40)
    await home.swap("volumes", disk)
    await asyncio.sleep(40)
    assert home.volumes.get("db") is None
    assert await world.kept_states()


@with_database("lease=8s")
async def test_status_names_the_data_that_a_user_has_replaced_with_an_empty_volume(world, home, other):
    snapshots = world.take_snapshots()
    await begin_move(world, "db", other.id)
    await asyncio.sleep(20)
    await world.restore(snapshots, [], managers=True)
    await asyncio.sleep(15)
    moved = rows(other)
    left_by_move = rows(home, "db.copy")
    await must(world, (await world.choices("db"))[-1])
    await asyncio.sleep(15)
    kept = (await world.kept_states()).values()
    assert moved in kept
    assert left_by_move in kept


@with_database("lease=8s")
async def test_a_replaced_volume_that_was_never_copied_is_kept(world, home, other):
    snapshots = world.take_snapshots()
    await begin_move(world, "db", other.id)
    await asyncio.sleep(20)
    await world.restore(snapshots, [home, other], managers=False)
    await asyncio.sleep(30)
    restored = rows(home)
    await must(world, (await world.choices("db"))[-1])
    await asyncio.sleep(15)
    await home.prune()
    [(removal, kept)] = (await world.kept_states()).items()
    assert kept == restored

    assert "is used by" in str(await world.run_command(f"flota volume rm --node {other.hostname} db"))
    world.promises.note_removal(kept)
    await must(world, removal)
    assert home.volumes.get("db") is None
    assert world.runs_now("db")


@pytest.mark.parametrize("is_complete", [True, False])
@with_database(MANUAL)
async def test_a_promotion_is_offered_only_while_a_complete_copy_exists(world, home, other, is_complete):
    await home.swap("volumes")
    await other.lose_power()
    if not is_complete:
        # A machine's snapshot was taken during the first sync.
        journal.record(other.volumes.directory / "db.copy", 0, 0)
    other.boot()
    await asyncio.sleep(30)
    choices = await world.choices("db")
    assert ("flota volume promote db" in choices) == is_complete
    world.promises.note_restore()
    await must(world, choices[0])
    await until(lambda: world.runs_now("db"))


async def start_empty_elsewhere(world, home, other):
    """Unmount the home's disk, and go on without it. Return the disk and its rows."""
    disk = await home.swap("volumes")
    await asyncio.sleep(20)
    await must(world, f"flota volume create --accept --node {other.hostname} db")
    await until(lambda: world.home_of("db") is other and world.runs_now("db"))
    await asyncio.sleep(15)
    return disk, set(rows_in(disk / "db/_data"))


async def kept_after_prune(world, machine, disk):
    await machine.swap("volumes", disk)
    await asyncio.sleep(15)
    await machine.prune()
    return list((await world.kept_states()).values())


@with_database("lease=8s")
async def test_a_replaced_volume_is_kept_after_its_replacement_was_replaced_too(world, home, other):
    disk, left = await start_empty_elsewhere(world, home, other)
    second_disk = await other.swap("volumes")
    world.promises.note_removal(set(rows_in(second_disk / "db/_data")))
    await asyncio.sleep(20)
    await must(world, (await world.choices("db"))[-1])
    await until(lambda: world.runs_now("db"))
    await asyncio.sleep(15)
    assert await kept_after_prune(world, home, disk) == [left]


@with_database("lease=8s")
async def test_a_replaced_volume_is_kept_but_not_the_cache_of_its_task(world, home, other):
    cache = parse_mount("source=cache,target=/cache,on-loss=empty")
    await world.update(world.service_id("db"), lambda spec: spec.task.container.mounts.append(cache))
    await until(lambda: home.volumes.get("cache") and world.runs_now("db"))
    await asyncio.sleep(5)
    disk, left = await start_empty_elsewhere(world, home, other)
    assert world.home_of("cache") is other
    assert await kept_after_prune(world, home, disk) == [left]


@with_database("on-loss=empty")
async def test_a_cache_keeps_its_name_on_a_node_that_it_has_left(world, home, other):
    await begin_move(world, "db", other.id)
    await asyncio.sleep(20)
    await other.lose_power()
    await world.until(lambda: world.home_of("db") is home, 300)
    other.boot()
    await asyncio.sleep(40)
    assert other.volumes.get("db").serial
    assert not await world.kept_states()


@pytest.mark.parametrize("is_home_dead", [False, True])
@with_database(AUTOMATIC, nodes=3)
async def test_restored_managers_promote_no_old_copy_of_a_moved_volume(world, home, second, third, is_home_dead):
    holder, target = (second, third) if second.volumes.get("db.copy") else (third, second)
    snapshots = world.take_snapshots()
    await holder.lose_power()
    await asyncio.sleep(10)
    await begin_move(world, "db", target.id)
    await asyncio.sleep(100)
    if is_home_dead:
        await home.lose_power()
    await world.restore(snapshots, [holder], managers=True)
    await asyncio.sleep(60)
    assert not world.runs_now("db")
    [command] = await world.choices("db")
    await must(world, command)
    await asyncio.sleep(15)
    assert world.runs_now("db")
    assert world.promises.on_disks("db") == rows(target)


@with_database("copies=3,every=4s,lease=8s,on-loss=copy", nodes=4)
async def test_restored_managers_find_a_moved_volume_while_one_copy_is_away(world, home, second, third, fourth):
    [stored] = world.store.volume_homes
    away, holder = (world.machine(copy.node_id) for copy in stored.copies)
    [target] = {second, third, fourth} - {away, holder}
    snapshots = world.take_snapshots()
    await away.lose_power()
    await holder.lose_power()
    await asyncio.sleep(10)
    await begin_move(world, "db", target.id)
    await asyncio.sleep(100)
    await home.lose_power()
    await world.restore(snapshots, [holder], managers=True)
    await asyncio.sleep(60)
    assert not world.runs_now("db")
    [command] = await world.choices("db")
    await must(world, command)
    await until(lambda: world.runs_now("db"))
    assert world.promises.on_disks("db") == rows(target)
