"""The wall clocks step forward and back. No backup is skipped, retention does not remove too much, and a copy is
promoted or refused as it would be without the step. test_storms.py has steps during moves and leases.
"""

import asyncio
from itertools import pairwise

import pytest

from flota.integrations.restic import repository, retention
from flota.manager.volumes.backups import statuses
from flota.v1.backups_pb2 import BackupLocation
from tests.simulation.orchestration.clocks import YEAR, LeadersClock
from tests.simulation.orchestration.homes import machines
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.virtual_time import run
from tests.simulation.volumes.disasters import BackupWorld
from tests.simulation.volumes.stories import home, until, with_volume

pytestmark = pytest.mark.slow

PERIOD, KEPT = 30, 3
OFFSETS = [0, 45, -45, 3600, -3600, 400 * 86400, -400 * 86400]
# A step back may come just before a backup is due, and the leader notices it at its next poll.
MAX_GAP = 2 * PERIOD + statuses.MAX_SKEW + 15


async def storm(seed):
    async with BackupWorld(seed).alive(1) as world:
        await world.deploy_database("db", plan=f"schedule=@every {PERIOD}s,keep-last={KEPT}")
        await asyncio.sleep(KEPT * PERIOD + 10)
        restic = world.restic
        for offset in world.rng.sample(OFFSETS, len(OFFSETS)):
            world.clock.offset = offset
            await asyncio.sleep(world.rng.uniform(3, 4) * PERIOD)
            times = [*(one.made_at for one in restic.made["db"]), asyncio.get_running_loop().time()]
            assert max(later - earlier for earlier, later in pairwise(times)) < MAX_GAP, "a backup was skipped"
            newest = restic.made["db"][-1]
            assert newest in restic.kept["db"], "retention removed too much"
            assert len(restic.kept["db"]) >= KEPT, "retention removed too much"
            listed = await world.on_the_leader(world.backups.ListBackups(BackupLocation(volume="db"), None))
            recent = [one.id for one in restic.made["db"] if one.made_at >= newest.made_at]
            assert listed.snapshots[-1].id in recent, "a restore would take an older backup"
        assert len(restic.kept["db"]) < len(restic.made["db"])


@pytest.mark.parametrize("seed", seeds(1))
def test_backups_survive_clock_steps(seed):
    run(storm(seed))


def _none_is_later(*_):
    return set()


BUGS = {
    "a backup was skipped": (statuses, "MAX_SKEW", 1000 * 86400),
    "retention removed too much": (retention, "_dated_later", _none_is_later),
    "an older backup": (repository, "in_order", lambda found: sorted(found, key=lambda one: one.time.seconds)),
}


@pytest.mark.parametrize("harm", BUGS)
def test_a_storm_finds_the_bug(harm, monkeypatch):
    monkeypatch.setattr(*BUGS[harm])
    with pytest.raises(ExceptionGroup) as caught:
        run(storm(0))
    assert harm in str(caught.value.exceptions[0])


@pytest.mark.parametrize("seconds", [-YEAR, -30, YEAR])
@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_current_copy_is_promoted_by_a_leader_with_another_clock(world, service_id, seconds):
    clock, [machine] = LeadersClock(world), machines(world, service_id)
    holder = world.machine(home(world).copies[0].node_id)
    await machine.lose_power()
    await clock.fail_over(seconds)
    await world.until(lambda: [one.machine for one in world.programs(service_id)] == [holder], within=60)


@pytest.mark.parametrize("seconds", [-YEAR, -3600, YEAR])
@with_volume("copies=2,every=5s,on-loss=copy", nodes=2)
async def test_a_clock_step_does_not_make_an_old_copy_appear_new(world, service_id, seconds):
    clock, [machine] = LeadersClock(world), machines(world, service_id)
    holder = world.machine(home(world).copies[0].node_id)
    await holder.lose_power()
    await asyncio.sleep(700)
    await clock.step(seconds)
    await asyncio.sleep(5)
    await machine.lose_power()
    holder.boot()
    await asyncio.sleep(60)
    assert "no copy is promoted" in home(world).copy_trouble
    assert not world.programs(service_id)


@pytest.mark.parametrize("seconds", [-1.9, 1.9])
@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_copy_has_the_writes_before_its_time_despite_a_small_correction(world, service_id, seconds):
    clock, [machine] = LeadersClock(world), machines(world, service_id)
    await asyncio.sleep(10)
    [previous] = home(world).copies
    await until(lambda: world.clock.now() > previous.taken_at.ToMilliseconds() / 1000 + 5.1)
    # The next sync cycle has begun, and is not recorded yet.
    assert home(world).copies[0] == previous
    await clock.step(seconds)
    await until(lambda: home(world).copies[0] != previous)
    await machine.lose_power()
    await world.until(lambda: [one.machine.id for one in world.programs(service_id)] == [previous.node_id], within=60)
