"""A failover takes along every write that can still be read. promises.py also checks that there is one writer."""

import asyncio
from unittest.mock import patch

import pytest

from flota.manager.volumes.moves import writes
from flota.rpc.errors import Unavailable
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.worker.volumes.transfer import journal
from tests.simulation.orchestration.homes import machines
from tests.simulation.volumes.handover_scenes import lost_rows, stored, with_two_volumes, writers
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.stories import begin_move, deploy, promote, until
from tests.simulation.volumes.transfers import Sender
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seconds", [40, 400])
@with_two_volumes()
async def test_a_volume_waits_for_a_restart_while_its_machine_answers(world, home, holder, seconds):
    await home.stop(in_order=True)
    await asyncio.sleep(seconds)
    assert "`flota volume promote data`" in stored(world).copy_trouble
    home.start()
    await asyncio.sleep(20)
    assert (writers(world), lost_rows(world, home), stored(world).copy_trouble) == ([home], 0, "")


@pytest.mark.parametrize("seconds", [3, 400])
@with_two_volumes()
async def test_a_machine_that_dies_during_its_restart_fails_over(world, home, holder, seconds):
    await home.stop(in_order=True)
    await asyncio.sleep(seconds)
    await home.lose_power()
    await asyncio.sleep(27)
    assert writers(world) == [holder]


@with_two_volumes()
async def test_a_user_ends_the_wait_for_a_restart_once_the_lease_has_expired(world, home, holder):
    await home.stop(in_order=True)
    assert "still has its lease" in str(await promote(world))
    await asyncio.sleep(27)
    await promote(world)
    await until(lambda: writers(world) == [holder])


@pytest.mark.parametrize(("fault", "is_readable"), [("read-only", True), ("system disk", True), ("EIO", False)])
@with_two_volumes()
async def test_a_failed_disk_fails_over_with_all_rows_that_can_be_read(world, home, holder, fault, is_readable):
    home.fail_disk(fault)
    await asyncio.sleep(35)
    assert writers(world) == [holder]
    assert (lost_rows(world, holder) == 0) == stored(world).promoted.is_last_sync == is_readable


@pytest.mark.parametrize("fault", ["read-only", "system disk", "EIO"])
@with_two_volumes()
async def test_a_disk_that_recovers_within_a_lease_keeps_its_writer(world, home, holder, fault):
    home.fail_disk(fault)
    await asyncio.sleep(12)
    home.fail_disk("")
    await asyncio.sleep(30)
    assert [(program.machine, program.ended) for program in world.promises.programs] == [(home, None)]


@with_two_volumes("copies=2,every=5s")
async def test_sync_cycles_continue_beside_a_failed_system_disk_until_a_user_promotes(world, home, holder):
    home.fail_disk("system disk")
    await asyncio.sleep(40)
    assert (writers(world), stored(world).copy_trouble) == ([home], "")
    await promote(world)
    await until(lambda: writers(world) == [holder])
    assert lost_rows(world, holder) == 0


@pytest.mark.parametrize("fault", ["one error", "errors", "hang"])
@with_two_volumes()
async def test_a_last_sync_is_retried_and_its_failure_leaves_the_copies_whole(world, home, holder, fault, monkeypatch):
    send_pass, failures = Sender.send_pass, []

    async def fail_second_volume(self, *arguments, **keywords):
        if self._source == home.volumes.mountpoint("wal") and not (fault == "one error" and failures):
            failures.append(fault)
            await asyncio.sleep(9000 if fault == "hang" else 0)
            raise Unavailable("Input/output error")
        async for progress in send_pass(self, *arguments, **keywords):
            yield progress

    monkeypatch.setattr(Sender, "send_pass", fail_second_volume)
    home.fail_disk("read-only")
    await asyncio.sleep(95)
    assert (writers(world), len(failures)) == ([holder], 3 if fault == "errors" else 1)
    assert (lost_rows(world, holder) == 0) == stored(world).promoted.is_last_sync == (fault == "one error")


@pytest.mark.parametrize("then", ["recovers", "dies", "stays"])
@with_two_volumes()
async def test_a_new_leader_keeps_all_rows_of_a_half_adopted_last_sync(world, home, holder, then):
    home.fail_disk("read-only")
    await until(lambda: holder.volumes.get("data"))
    world.stop_leader()
    if then == "recovers":
        home.fail_disk("")
    elif then == "dies":
        await home.lose_power()
    world.start_leader()
    await asyncio.sleep(70)
    expected = home if then == "recovers" else holder
    assert (writers(world), lost_rows(world, expected), list(stored(world).later_states)) == ([expected], 0, [])


@with_two_volumes()
async def test_a_long_last_sync_delays_no_other_failover(world, home, holder):
    await world.change_node(holder.id, lambda node: setattr(node.spec, "availability", "NODE_AVAILABILITY_PAUSE"))
    other = await deploy(world, "files", ["source=files,copies=2,on-loss=copy,lease=30s"])
    await asyncio.sleep(3)
    await world.change_node(holder.id, lambda node: setattr(node.spec, "availability", "NODE_AVAILABILITY_ACTIVE"))
    await asyncio.sleep(8)
    home.fail_disk("read-only")
    async with home.volumes.lock("data"):
        await asyncio.sleep(45)
        assert (machines(world, other), writers(world)) == ([holder], [])


@with_two_volumes("copies=3,on-loss=copy", nodes=3)
async def test_status_names_both_former_homes_after_two_failovers(world, home, holder):
    lost = set()
    for _ in range(2):
        [writer] = writers(world)
        await writer.lose_power()
        lost.add(stored(world).hostname)
        await asyncio.sleep(90)
        problems = await found(world.store, world.clock.now(), "volume-state-kept")
        assert {problem.text.split()[-1] for problem in problems} == lost


@pytest.mark.parametrize(("last_arrived", "is_complete"), [("data", False), ("wal", True)])
@with_two_volumes()
async def test_a_failover_takes_an_unrecorded_sync_cycle_if_complete(world, home, holder, last_arrived, is_complete):
    recorded = stored(world).copies[0].serial
    stage = journal.stage

    def stage_and_lose_leader(directory, *arguments):
        if directory.stem == last_arrived:
            world.stop_leader()
        return stage(directory, *arguments)

    with patch.object(journal, "stage", stage_and_lose_leader):
        await until(lambda: world.term is None)
    await home.lose_power()
    assert stored(world).copies[0].serial == recorded
    world.start_leader()
    await asyncio.sleep(70)
    assert writers(world) == [holder]
    assert (lost_rows(world, holder) < len(rows_in(home.volumes.mountpoint("data"))) / 2) == is_complete


def last_passes(machine, suffixes):
    volumes = (machine.volumes.get(name + suffix) for name in ("data", "wal") for suffix in suffixes)
    return sum(volume is not None and volume.serial > MOVE_SERIALS for volume in volumes)


@pytest.mark.parametrize("has_copy", [True, False])
@pytest.mark.parametrize("step", ["one last pass", "both last passes", "one adoption", "both adoptions"])
@with_two_volumes(nodes=3)
async def test_a_failover_takes_the_last_pass_of_a_move_if_all_volumes_have_it(world, home, holder, step, has_copy):
    target = holder if has_copy else next(one for one in world.machines if one not in (home, holder))
    await begin_move(world, "data", target.id)
    suffixes = [""] if "adoption" in step else [".copy", ".copy/incoming"]
    await until(lambda: last_passes(target, suffixes) == (1 if "one" in step else 2))
    world.stop_leader()
    await home.lose_power()
    world.start_leader()
    await asyncio.sleep(70)
    [writer] = writers(world)
    assert (lost_rows(world, writer) == 0) == (step != "one last pass")
    # A pass that cannot be used is kept.
    assert rows_in(home.volumes.mountpoint("data"))[-1] in {
        row for data in target.volumes.directory.rglob("_data") for row in rows_in(data)
    }


@with_two_volumes("copies=2,every=5s,on-loss=copy", nodes=3)
async def test_a_failover_ignores_a_last_pass_that_sync_cycles_have_overtaken(world, home, holder):
    [target] = (one for one in world.machines if one not in (home, holder))
    await begin_move(world, "data", target.id)
    await until(lambda: last_passes(target, [".copy"]) == 2)
    await world.store.update(lambda tx: writes.fail(tx, stored(world).move, "cancelled", world.clock.now()))
    await asyncio.sleep(20)
    await home.lose_power()
    await asyncio.sleep(30)
    assert writers(world) == [holder]
